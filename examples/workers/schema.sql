-- The tables of the counter service. Each call of a worker is one statement, so a suspended worker holds no lock.

-- The state of each slot that has counters, as its last release has saved it.
CREATE TABLE slots (slot integer PRIMARY KEY, state json NOT NULL);

-- The ownership numbers under which workers have acquired slots. A row has a whole range, so that thousands of slots
-- cost no more than one.
CREATE TABLE fences (slots int4range NOT NULL, ownership bigint NOT NULL);
CREATE INDEX ON fences USING gist (slots);

-- Returns whether one of the slots has had a later owner than the one with this number.
CREATE FUNCTION is_fenced(held int4range, number bigint) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    RETURN EXISTS (SELECT FROM fences WHERE slots && held AND ownership > number);
END
$$;

-- Fences the former owners of some ranges, and only then reads their state. In the other order, a save could come in
-- between. The arrays have one element per range.
CREATE FUNCTION acquire_slots(firsts integer[], lasts integer[], numbers bigint[]) RETURNS SETOF slots
LANGUAGE plpgsql AS $$
DECLARE
    taken fences[] = ARRAY(
        SELECT (int4range(first, last, '[]'), number)::fences FROM unnest(firsts, lasts, numbers) t(first, last, number)
    );
BEGIN
    DELETE FROM fences f USING unnest(taken) t WHERE f.slots <@ t.slots AND f.ownership <= t.ownership;
    INSERT INTO fences SELECT * FROM unnest(taken);
    IF EXISTS (SELECT FROM unnest(taken) t WHERE is_fenced(t.slots, t.ownership)) THEN
        RAISE 'some of the slots have a later owner';
    END IF;
    RETURN QUERY SELECT s.* FROM unnest(firsts, lasts) t(first, last) JOIN slots s ON slot BETWEEN first AND last;
END
$$;

-- Saves the slots that have had no later owner, and returns them. The arrays have one element per slot.
CREATE FUNCTION save_slots(held integer[], numbers bigint[], states text[]) RETURNS SETOF integer LANGUAGE sql AS $$
    -- An acquisition either commits before this save, and fences it, or waits for it and reads its result.
    LOCK fences IN SHARE MODE;
    INSERT INTO slots
    SELECT slot, state::json FROM unnest(held, numbers, states) t(slot, number, state)
    WHERE NOT is_fenced(int4range(slot, slot, '[]'), number)
    ON CONFLICT (slot) DO UPDATE SET state = excluded.state
    RETURNING slot
$$;

-- The jobs that have begun. A row without `finished_at` whose worker has died needs a decision: the job may or may not
-- have had its effect.
CREATE TABLE jobs (name text PRIMARY KEY, taken_at timestamptz NOT NULL DEFAULT now(), finished_at timestamptz);

-- Returns true to the first caller only, who may then run the job. Owning the job's slot is not enough, because after a
-- failover the former owner can still be at work, and fencing cannot take back an effect outside this database.
CREATE FUNCTION take_job(job text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO jobs (name) VALUES (job) ON CONFLICT DO NOTHING;
    RETURN FOUND;
END
$$;
