"""The steps that a mover takes on one server. Each checks the fencing number in the transaction of its change."""

from contextlib import contextmanager

import psycopg

# A table comes after those to which its foreign keys refer.
TABLES = ["counters"]
PAGE_ROWS = 1000
CURRENT_STATES = ["serving", "frozen"]
LEFTOVER_STATES = ["sent", "scratch"]
# PostgreSQL searches a list with a hash table only if it has the type of the column.
IN_SLOTS = "slot = ANY(%s::integer[])"
# The advisory locks below this key stand for slots.
RECONCILE_LOCK = 16384
CONNECTION_OPTIONS = {
    "connect_timeout": 3,
    "keepalives_idle": 5,
    "keepalives_interval": 1,
    "tcp_user_timeout": 10_000,
    # A suspended mover must lose its locks. These timeouts do not cover the pause between the messages of a statement
    # with server-side parameters, so the client binds them.
    "options": "-c idle_in_transaction_session_timeout=5s -c lock_timeout=5s",
    "cursor_factory": psycopg.ClientCursor,
}


class MoveError(Exception):
    pass


class Database:
    def __init__(self, address):
        self.address = address
        self.connection = psycopg.connect(f"postgresql://{address}", autocommit=True, **CONNECTION_OPTIONS)

    def execute(self, statement, *parameters):
        return self.connection.execute(statement, parameters)

    def read_value(self, statement, *parameters):
        return self.execute(statement, *parameters).fetchone()[0]

    def find_slots(self, states):
        return set(self.read_value("SELECT ARRAY(SELECT slot FROM slots WHERE state = ANY(%s))", states))

    def group_slots(self, slots):
        """Returns `(state, fence, sent_to, slots)` for each group of `slots` with the same record."""
        statement = f"SELECT state, fence, sent_to, array_agg(slot) FROM slots WHERE {IN_SLOTS} GROUP BY 1, 2, 3"
        return self.execute(statement, slots).fetchall()

    @contextmanager
    def fenced(self, slots, fence):
        """Runs a transaction, unless a newer mover has worked on one of the slots."""
        with self.connection.transaction():
            locked = f"SELECT fence FROM slots WHERE {IN_SLOTS} ORDER BY slot FOR UPDATE"
            highest = self.read_value(f"SELECT max(fence) FROM ({locked}) AS locked", slots)
            if highest > fence:
                raise MoveError(f"{self.address} refuses the fencing number {fence}, because it has seen {highest}")
            yield

    def change_state(self, slots, fence, expected, state):
        """Changes the state of all the slots or of none, and shuts older movers out of them."""
        with self.fenced(slots, fence):
            statement = f"UPDATE slots SET state = %s, fence = %s WHERE {IN_SLOTS} AND state = ANY(%s)"
            if self.execute(statement, state, fence, slots, expected).rowcount != len(slots):
                raise MoveError(f"slots on {self.address} cannot become {state}: they are not {' or '.join(expected)}")

    def serve(self, slots, fence):
        self.change_state(slots, fence, CURRENT_STATES, "serving")

    def freeze(self, slots, fence):
        """Refuses new transactions in the slots, and waits for the running ones."""
        self.change_state(slots, fence, CURRENT_STATES, "frozen")
        self.execute("SELECT pg_advisory_lock(slot), pg_advisory_unlock(slot) FROM unnest(%s) AS slot", slots)

    def check_vacant(self, slots):
        """Fails if the server has anything in the slots but the leftovers of a move."""
        for state, _, _, group in self.group_slots(slots):
            if state in CURRENT_STATES or (state == "empty" and self.has_rows(group)):
                raise MoveError(
                    f"{self.address} cannot receive slot {min(group)}, because it has data of its own there"
                )

    def has_rows(self, slots):
        return any(self.read_value(f"SELECT count(*) FROM {table} WHERE {IN_SLOTS}", slots) for table in TABLES)

    def clear(self, slots, fence):
        """Deletes the rows of slots that this server does not serve.

        The server with the current rows must have recorded `fence`. Otherwise it could still hand over to this copy.
        """
        self.change_state(slots, fence, ["empty", *LEFTOVER_STATES], "scratch")
        for table in reversed(TABLES):
            while self.delete_page(slots, fence, table):
                pass

    def delete_page(self, slots, fence, table):
        page = f"SELECT ctid FROM {table} WHERE {IN_SLOTS} ORDER BY slot LIMIT {PAGE_ROWS}"
        # The partitions of a table can have rows with the same `ctid`.
        statement = f"DELETE FROM {table} WHERE ctid = ANY(ARRAY({page})) AND {IN_SLOTS}"
        with self.fenced(slots, fence):
            return self.execute(statement, slots, slots).rowcount

    def read_pages(self, slots, table):
        """Yields lists of rows in their text form."""
        with self.connection.transaction(), self.connection.cursor("pages") as cursor:
            cursor.execute(f"SELECT ROW({table}.*)::text FROM {table} WHERE {IN_SLOTS}", [slots])
            while page := cursor.fetchmany(PAGE_ROWS):
                yield [row for (row,) in page]

    def write_page(self, slots, fence, table, rows):
        with self.fenced(slots, fence):
            self.execute(f"INSERT INTO {table} SELECT * FROM unnest(%s::{table}[])", rows)

    def hand_over(self, slots, fence, address):
        """Commits a move. From here on, the copy at `address` is the current one."""
        with self.connection.transaction():
            self.change_state(slots, fence, ["frozen"], "sent")
            self.execute(f"UPDATE slots SET sent_to = %s WHERE {IN_SLOTS}", address, slots)

    def accept(self, slots, fence):
        """Serves the copy that was handed over with `fence`. Any mover may repeat this at any time."""
        statement = f"UPDATE slots SET state = 'serving' WHERE {IN_SLOTS} AND state = 'scratch' AND fence = %s::int8[]"
        self.execute(statement, slots, fence)

    def take_ticket(self):
        """Returns a rising number, or `None` while another mover reconciles the slots of this server."""
        self.execute("SET idle_session_timeout = '10s'")
        if self.read_value("SELECT pg_try_advisory_lock(%s)", RECONCILE_LOCK):
            return self.read_value("UPDATE tickets SET last = last + 1 RETURNING last")
        return None
