-- Run this once on each new server.
BEGIN;

-- The application's table. Each sharded table has an index that starts with the column `slot`.
CREATE TABLE counters (
    slot integer,
    key text,
    value bigint NOT NULL,
    PRIMARY KEY (slot, key)
);

CREATE TABLE slots (
    slot integer PRIMARY KEY,
    state text NOT NULL DEFAULT 'empty' CHECK (state IN (
        'empty',
        'serving',  -- This server has the current rows, and transactions may use them.
        'frozen',   -- This server has the current rows, and a mover copies them.
        'sent',     -- This server has handed the slot over, and still has its old rows.
        'scratch'   -- A mover writes or deletes the rows.
    )),
    -- The highest fencing number of any mover that has worked on the slot here.
    fence bigint[] NOT NULL DEFAULT '{}',
    -- The HOST:PORT to which this server has last handed the slot over.
    sent_to text
);
INSERT INTO slots (slot) SELECT generate_series(0, 16383);

-- Orders the movers that reconcile this server with the same topology.
CREATE TABLE tickets AS SELECT 0::bigint AS last;

-- Every transaction of the application calls this first. A mover that freezes the slot waits for the lock.
CREATE FUNCTION enter_slot(wanted integer) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    -- Unlike a row lock, an advisory lock is granted in order, so a busy slot cannot starve the mover.
    PERFORM pg_advisory_xact_lock_shared(wanted);
    IF current_setting('transaction_isolation') = 'read committed' THEN
        PERFORM FROM slots WHERE slot = wanted AND state = 'serving';
    ELSE
        -- The snapshot is older than the lock. Locking the row fails if a mover has changed it since then.
        PERFORM FROM slots WHERE slot = wanted AND state = 'serving' FOR SHARE;
    END IF;
    IF NOT FOUND THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE = format('this server does not serve slot %s', wanted);
    END IF;
END $$;

COMMIT;
