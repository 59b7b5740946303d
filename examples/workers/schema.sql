-- The tables of the counter service. Each call of a worker is one statement, so a suspended worker holds no lock.

-- `ownership` is the highest ownership number with which a worker has loaded the slot. `loads` counts the loads, and
-- tells a restarted worker from its former process, which had the same address and the same number.
CREATE TABLE slots (slot integer PRIMARY KEY, ownership bigint NOT NULL, loads bigint NOT NULL);
CREATE TABLE counters (slot integer, name text, value bigint NOT NULL, PRIMARY KEY (slot, name));
-- The reply to each request, so that a retry does not count twice. A real service would delete old rows.
CREATE TABLE requests (name text, id text, value bigint NOT NULL, PRIMARY KEY (name, id));

-- Fences all earlier holders of a slot, and returns the number of this load. Returns NULL to a former owner.
CREATE FUNCTION take_slot(taken integer, number bigint) RETURNS bigint LANGUAGE sql AS $$
    INSERT INTO slots VALUES (taken, number, 1)
    ON CONFLICT (slot) DO UPDATE SET ownership = number, loads = slots.loads + 1 WHERE slots.ownership <= number
    RETURNING loads
$$;

-- Fails if the slot was taken again. The lock makes the next owner wait for this transaction, so that it reads the result.
CREATE FUNCTION check_fence(held integer, load bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM FROM slots WHERE slot = held AND loads = load FOR SHARE;
    IF NOT FOUND THEN
        RAISE 'slot % has a newer owner', held;
    END IF;
END
$$;

-- Stores the new value of a counter and returns it. A repeated request stores nothing, and gets its first reply.
CREATE FUNCTION write_counter(held integer, load bigint, counter text, request text, new_value bigint) RETURNS bigint
LANGUAGE plpgsql AS $$
BEGIN
    PERFORM check_fence(held, load);
    INSERT INTO requests VALUES (counter, request, new_value) ON CONFLICT DO NOTHING;
    IF NOT FOUND THEN
        RETURN (SELECT value FROM requests WHERE name = counter AND id = request);
    END IF;
    INSERT INTO counters VALUES (held, counter, new_value) ON CONFLICT (slot, name) DO UPDATE SET value = new_value;
    RETURN new_value;
END
$$;

-- The jobs that have begun. A row without `finished_at` whose worker has died needs a decision: the job may or may not
-- have had its effect.
CREATE TABLE jobs (name text PRIMARY KEY, taken_at timestamptz NOT NULL DEFAULT now(), finished_at timestamptz);

-- Returns true to the first caller only, who may then run the job. Owning the job's slot is not enough, because the
-- former owner can still be at work, and fencing cannot take back an effect outside this database.
CREATE FUNCTION take_job(job text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO jobs (name) VALUES (job) ON CONFLICT DO NOTHING;
    RETURN FOUND;
END
$$;
