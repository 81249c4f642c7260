"""Give the lines of limits an order by priority, turns for woken jobs, and bookmarks for long snapshots.

Locks: limit_keys ACCESS EXCLUSIVE, briefly. inbox SHARE if it is small and idle. Otherwise the index is built
concurrently.

Earlier releases work with it unchanged: their functions keep their arguments, and need no new privileges.
"""

from pathlib import Path
from runpy import run_path
from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import JSONB

from alembic import op
from harness.schema.index_builds import create_index

revision = "0038"
down_revision = "0037"
branch_labels = None
depends_on = None

CLASS = "least(greatest(priority, 0), 9)"
IS_WAITER = "starts_with(relay_error, 'waits for: ')"
COLUMNS = {
    "job_id": sa.Text(),
    "tenant": sa.Text(),
    "priority_order": sa.SmallInteger(),
    "woken": JSONB(),
    "waiters_from": sa.ARRAY(sa.DateTime(timezone=True)),
    "holders_from": sa.DateTime(timezone=True),
    "older_holders": sa.ARRAY(sa.BigInteger),
}

# The fragments below refer to a key by `_name`, to its row by `_key` and to one of its two lines by `_line`. The
# planner settings keep a plan that was made for empty tables fit for full ones.
PLPGSQL = """LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off
SET jit = off SET plan_cache_mode = force_generic_plan"""
# A waiter that was woken after this transaction began is due at a later time than `now()`.
NOW = "(CASE WHEN _is_frozen THEN now() ELSE clock_timestamp() END)"

# An open snapshot keeps every version of a row, and every deleted holder and waiter. So a key is read from its newest
# version backwards, and its holders and waiters from a bookmark onwards.
KEY = "{schema}.limit_keys WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1"
# This bookmark is exact: a holder has been acquired since `holders_from`, or is among `older_holders`.
HOLDERS = """(
    (SELECT generation, arrived_at FROM {schema}.holders WHERE service = _service AND name = 'limit:' || _name
        AND acquired_at >= coalesce(_key.holders_from, '-infinity') ORDER BY acquired_at)
    UNION ALL
    SELECT h.* FROM unnest(_key.older_holders) run, LATERAL (
        SELECT generation, arrived_at FROM {schema}.holders
        WHERE generation = run AND substr(name, 1) = 'limit:' || _name AND (acquired_at < _key.holders_from) IS TRUE
        OFFSET 0
    ) h
) holder"""
# `pass_slot` replaces a holder without the key's lock. It shares this one instead, so that no bookmark misses it.
BOOKMARK_LOCK = "hashtextextended(_service || '/bookmark:' || _name, 0)"
# `waiters_from` has a time for each rank, and is only a hint: `wake_slots` finds the waiters that it has missed.
WAITERS = f"{{schema}}.inbox WHERE service = _service AND {IS_WAITER} AND relay_error = 'waits for: ' || _line"
HAS_WAITERS = f"""(
    SELECT true FROM {WAITERS} AND created_at >= coalesce((SELECT min(t) FROM unnest(_key.waiters_from) t), '-infinity')
    ORDER BY created_at LIMIT 1
) IS NOT NULL"""
# A job's place in line is its rank, which is 0 for the most urgent, and then its `created_at`.
RANK = f"CASE _key.priority_order WHEN 1 THEN {CLASS} WHEN -1 THEN 9 - {CLASS} ELSE 0 END"
# The jobs that were woken for a slot and have not come back for it. They keep their turn for 30 seconds.
WOKEN = f"""(
    SELECT i.* FROM jsonb_each_text(_key.woken) w, LATERAL (
        SELECT id, generation, queue, {RANK} AS rank, created_at, available_at FROM {{schema}}.inbox
        WHERE id = w.key::bigint AND generation = w.value::bigint AND relay_error IS NULL
            AND available_at > now() - interval '30 s' OFFSET 0
    ) i
) woken"""


def _in_line(statement: str, condition: str = "true", rest: str = "") -> str:
    """Return a statement in which `{line}` yields the waiters that match `condition`, in their order."""
    waiters = f"SELECT id, queue, created_at FROM {WAITERS} AND {condition}"
    start, of_rank = "coalesce(_key.waiters_from[rank + 1], '-infinity')", "4.5 + _key.priority_order * (rank - 4.5)"
    by_age = f"(SELECT 0 AS rank) ranks, LATERAL ({waiters} AND created_at >= {start} ORDER BY created_at {rest}) line"
    by_rank = f"""generate_series(0, 9) rank, LATERAL (
        {waiters} AND {CLASS} BETWEEN ({of_rank})::int AND ({of_rank})::int AND created_at >= {start}
        ORDER BY {CLASS}, created_at {rest}
    ) line"""
    first, second = (statement.replace("{line}", line) for line in (by_age, by_rank))
    return f"IF _key.priority_order IS NULL THEN {first}; ELSE {second}; END IF;"


def _save(**values: str) -> str:
    """Return the statements that set columns of the key's row. The first misses a row that is being changed."""
    changes = ", ".join(f"{column} = {value}" for column, value in values.items())
    return f"""UPDATE {{schema}}.limit_keys SET {changes} WHERE ctid = (SELECT ctid FROM {KEY});
        IF NOT FOUND THEN
            INSERT INTO {{schema}}.limit_keys (service, name, {", ".join(values)})
            VALUES (_service, _name, {", ".join(values.values())}) ON CONFLICT (service, name) DO UPDATE SET {changes};
        END IF;"""


# Waiters of another queue do not count, since that queue may have a backlog or no worker.
IS_BEHIND = "_is_behind := EXISTS (SELECT FROM {line} WHERE queue = _queue)"
IS_AHEAD = f"""rank <= _rank AND created_at < CASE WHEN rank < _rank THEN 'infinity' ELSE _place END
    AND available_at <= {NOW}"""
# A start time that a job has been given stays valid when a more urgent job arrives.
IS_EARLIER = f"rank <= _rank AND created_at < _place AND available_at <= {NOW}"
IS_DUE = "available_at <= clock_timestamp()"
HEADS = """_heads := ARRAY(
    SELECT least(_heads[r + 1], (SELECT created_at FROM {line} WHERE rank = r LIMIT 1))
    FROM generate_series(0, cardinality(_heads) - 1) r
)"""
ENTRIES_READ = " + ".join(
    f"pg_stat_get_xact_tuples_returned('{{schema}}.{index}'::regclass)"
    for index in ("holders_acquired_idx", "inbox_waiters_idx", "inbox_ranked_waiters_idx")
)
CHARGED = {"charged_at": "_now", "paid_at": "_now + _wait * interval '1 s'", "spacing": "_spacings[n]"}

# `LimitKeys.take` describes the arguments and the result.
TAKE = f"""
CREATE OR REPLACE FUNCTION {{schema}}.take_limits(
    _service text, _consumer text, _job_id text, _task text, _tenant text, _worker text, _run bigint, _lease float8,
    _queue text, _since timestamptz, _patience float8, _is_alone boolean, _is_frozen boolean, _previous bigint,
    _names text[], INOUT _slots integer[], _spacings float8[], _bursts integer[],
    OUT _waits_for text, OUT _is_overtaken boolean, OUT _delay float8, OUT _debts float8[], OUT _released jsonb
) {PLPGSQL} AS $$
DECLARE
    _ text;
    _name text;
    _line text;
    _key {{schema}}.limit_keys;
    _keys {{schema}}.limit_keys[];
    _other {{schema}}.limit_keys;
    _override {{schema}}.limit_overrides;
    _row bigint;
    _rank integer;
    _place timestamptz := coalesce(_since, 'infinity');
    _now timestamptz;
    _reserved integer;
    _reserved_starts integer;
    _awaited text;
    _running integer;
    _turns integer;
    _usable integer[] := _slots;
    _held float8;
    _wait float8;
    _entries bigint;
    _heads timestamptz[];
    _is_behind boolean;
    _must_survive boolean := NOT _is_alone;
BEGIN
    IF _previous IS NOT NULL THEN
        FOR _line, _running IN DELETE FROM {{schema}}.holders WHERE generation = _previous RETURNING name, capacity LOOP
            -- This job takes a slot of its own key again, or wakes the waiters when it is refused.
            _name := substr(_line, 7);
            CONTINUE WHEN _name = ANY(_names);
            SELECT * INTO _key FROM {KEY};
            IF {HAS_WAITERS} THEN
                _released := jsonb_build_object(_line, _running) || coalesce(_released, jsonb_build_object());
            END IF;
        END LOOP;
    END IF;
    FOREACH _name IN ARRAY _names LOOP
        _ := pg_advisory_xact_lock(hashtextextended(_service || '/limit:' || _name, 0));
    END LOOP;
    _now := {NOW};
    _delay := 0;
    _debts := _spacings;
    FOR n IN 1..cardinality(_names) LOOP
        _name := _names[n];
        SELECT * INTO _override FROM {{schema}}.limit_overrides WHERE service = _service AND name = _name;
        IF FOUND THEN
            _slots[n] := coalesce(_override.concurrency, _slots[n]);
            _spacings[n] := coalesce(_override.spacing, _spacings[n]);
            _bursts[n] := coalesce(_override.burst, _bursts[n]);
        END IF;
        SELECT * INTO _key FROM {KEY};
        _entries := {ENTRIES_READ};
        _rank := 0;
        IF _key.priority_order IS NOT NULL OR _key.woken IS NOT NULL THEN
            SELECT id, {RANK} INTO _row, _rank FROM {{schema}}.inbox
            WHERE consumer = _consumer AND job_id BETWEEN _job_id AND _job_id ORDER BY job_id LIMIT 1;
            _rank := coalesce(_rank, 9);  -- a job gets its rank by joining the line
        END IF;
        _running := 0;
        _reserved := 0;
        _reserved_starts := 0;
        IF _key.reserved_until > _now THEN
            SELECT count(*), substring(max(relay_error) FROM '^waits for: (.*)') INTO _reserved, _awaited
            FROM {{schema}}.inbox WHERE id = _key.reserved_for AND ({RANK}, created_at) < (_rank, _place)
                AND available_at <= {NOW} AND relay_error IS DISTINCT FROM 'paused';
            -- A reserved start stops the whole key, so it is kept only during a wait for a rate that is no slower.
            -- Nothing is kept during a hold.
            SELECT * INTO _other FROM {{schema}}.limit_keys
            WHERE service = _service AND name = substring(_awaited FROM '^rate:(.*)');
            _reserved := CASE WHEN _other.held_until > _now THEN 0 ELSE _reserved END;
            _reserved_starts := CASE WHEN _awaited IS NULL OR _other.spacing <= _spacings[n] THEN _reserved ELSE 0 END;
        END IF;
        _usable[n] := greatest(_slots[n] - _reserved, 0);
        IF _slots[n] > 0 AND _waits_for IS NULL THEN
            _line := 'limit:' || _name;
            {_in_line(IS_BEHIND, IS_AHEAD, "LIMIT 100")}
            IF _is_behind THEN
                _waits_for := _line;
            ELSE
                _turns := 0;
                IF _key.woken IS NOT NULL THEN
                    -- Another queue may have a backlog or no worker, so its jobs keep their turn only briefly.
                    SELECT count(*) INTO _turns FROM {WOKEN}
                    WHERE (rank, created_at) < (_rank, _place) AND (_reserved = 0 OR id <> _key.reserved_for)
                        AND (queue = _queue OR available_at > _now - interval '2 s');
                END IF;
                SELECT count(*), bool_or(arrived_at > _place) INTO _running, _is_behind FROM {HOLDERS}
                WHERE generation <> _run;
                IF _running + _turns >= _usable[n] THEN
                    _waits_for := _line;
                    _is_overtaken := coalesce(_is_behind, false);
                END IF;
            END IF;
        END IF;
        IF _waits_for IS NULL AND (_spacings[n] > 0 OR _key.held_until IS NOT NULL) THEN
            -- A change of rate also applies to the starts that are still being paid off.
            _held := greatest(date_part('epoch', _key.held_until - _now), 0);
            _debts[n] := greatest(_held, date_part('epoch', _key.charged_at - _now)
                + date_part('epoch', _key.paid_at - _key.charged_at) * _spacings[n] / _key.spacing);
            _wait := _debts[n] - (_bursts[n] - 1) * _spacings[n];
            _delay := greatest(_delay, _held, _wait);
            _line := 'rate:' || _name;
            IF greatest(_held, _wait + _reserved_starts * _spacings[n]) > _patience THEN
                _waits_for := _line;
                _is_overtaken := _key.arrived_at > _place;
            END IF;
            -- Waiters that could start soon have been promised start times, so the line is worth a query only then.
            IF _is_overtaken OR (_waits_for IS NULL AND (_key.promised_until > _now OR _is_frozen)) THEN
                {_in_line(IS_BEHIND, IS_EARLIER, "LIMIT 100")}
                IF _is_behind THEN
                    _waits_for := _line;
                    _is_overtaken := false;
                END IF;
            END IF;
        END IF;
        -- Move the bookmarks if those queries have read many deleted rows.
        IF {ENTRIES_READ} - _entries > _running + 16 AND NOT _is_frozen THEN
            IF pg_try_advisory_xact_lock({BOOKMARK_LOCK}) THEN
                _key.older_holders := ARRAY(SELECT generation FROM {HOLDERS});
                _key.holders_from := greatest(clock_timestamp(), _key.holders_from);
                _heads := array_fill(_now, ARRAY[CASE WHEN _key.priority_order IS NULL THEN 1 ELSE 10 END]);
                FOREACH _line IN ARRAY ARRAY['limit:' || _name, 'rate:' || _name] LOOP
                    {_in_line(HEADS, rest="LIMIT 1")}
                END LOOP;
                {_save(older_holders="_key.older_holders", holders_from="_key.holders_from", waiters_from="_heads")}
            END IF;
        END IF;
        _keys[n] := _key;
    END LOOP;
    IF _waits_for IS NOT NULL THEN
        IF _previous IS NOT NULL THEN  -- `pass_slot` may have given this job some of its slots
            DELETE FROM {{schema}}.holders WHERE generation = _run AND starts_with(name, 'limit:');
        END IF;
        _slots := _usable;
        RETURN;
    END IF;
    FOR n IN 1..cardinality(_names) LOOP
        _name := _names[n];
        _key := _keys[n];
        IF _slots[n] > 0 THEN
            INSERT INTO {{schema}}.holders (
                generation, name, service, consumer, job_id, task, tenant, worker, capacity, acquired_at, expires_at,
                arrived_at
            ) VALUES (
                _run, 'limit:' || _name, _service, _consumer, _job_id, _task, _tenant, _worker, _slots[n],
                greatest(_now, _key.holders_from), clock_timestamp() + _lease * interval '1 s', coalesce(_since, now())
            ) ON CONFLICT (generation, name) DO UPDATE SET expires_at = excluded.expires_at;
            _must_survive := true;
        END IF;
        IF _spacings[n] > 0 THEN
            _wait := greatest(_debts[n], _delay) + _spacings[n];
            {_save(**CHARGED, arrived_at="coalesce(_since, now())", job_id="_job_id", tenant="_tenant")}
            -- A crash may lose a charge that is paid off before the server can be back.
            _must_survive := _must_survive OR _wait > 0.01;
        END IF;
        IF _key.woken IS NOT NULL THEN
            SELECT jsonb_object_agg(id, generation) INTO _key.woken FROM {WOKEN} WHERE id IS DISTINCT FROM _row;
            {_save(woken="_key.woken")}
        END IF;
        IF _key.reserved_until > _now AND _key.reserved_since = _since THEN
            UPDATE {{schema}}.limit_keys SET reserved_until = NULL
            WHERE service = _service AND name = _name AND reserved_since = _since;
        END IF;
    END LOOP;
    IF NOT _must_survive THEN
        _ := set_config('synchronous_commit', 'off', true);
    END IF;
END $$
"""

# The two shortcuts past `take_limits`, which `LimitKeys.take_quickly` describes. One statement replaces the slot's row,
# so every admission counts it exactly once and the key's lock is not needed.
PASS = f"""
CREATE OR REPLACE FUNCTION {{schema}}.pass_slot(
    _name text, _slots integer, _previous bigint, _run bigint, _job_id text, _tenant text, _lease float8,
    _since timestamptz
) RETURNS boolean {PLPGSQL} AS $$
DECLARE
    _line text := 'limit:' || _name;
    _service text := (SELECT service FROM {{schema}}.holders WHERE generation = _previous LIMIT 1);
    _key {{schema}}.limit_keys;
BEGIN
    IF pg_try_advisory_xact_lock_shared({BOOKMARK_LOCK}) IS NOT TRUE THEN
        RETURN false;
    END IF;
    SELECT * INTO _key FROM {KEY};
    UPDATE {{schema}}.holders SET generation = _run, job_id = _job_id, tenant = _tenant, capacity = _slots,
        acquired_at = greatest(now(), _key.holders_from), expires_at = clock_timestamp() + _lease * interval '1 s',
        arrived_at = coalesce(_since, now())
    WHERE generation = _previous AND substr(name, 7) = _name AND _key.woken IS NULL
        AND (greatest(_key.held_until, _key.promised_until, _key.reserved_until) > now()) IS NOT TRUE
        AND (SELECT count(*) FROM {HOLDERS}) <= _slots AND NOT ({HAS_WAITERS})
        AND (SELECT true FROM {{schema}}.limit_overrides WHERE service = _service AND name = _name) IS NULL;
    RETURN FOUND AND set_config('synchronous_commit', 'off', true) IS NOT NULL;
END $$
"""
CHARGE = f"""
CREATE OR REPLACE FUNCTION {{schema}}.charge_rate(
    _service text, _name text, _spacing float8, _debt float8, _since timestamptz
) RETURNS boolean {PLPGSQL} AS $$
DECLARE
    _ text := pg_advisory_xact_lock(hashtextextended(_service || '/limit:' || _name, 0));
    _now timestamptz := clock_timestamp();
BEGIN
    UPDATE {{schema}}.limit_keys SET charged_at = _now, paid_at = greatest(paid_at, _now) + _spacing * interval '1 s',
        arrived_at = coalesce(_since, now())
    WHERE ctid = (SELECT ctid FROM {KEY}) AND spacing = _spacing AND paid_at <= _now + _debt * interval '1 s'
        AND (greatest(held_until, promised_until, reserved_until) > now()) IS NOT TRUE
        AND NOT EXISTS (SELECT FROM {{schema}}.limit_overrides WHERE service = _service AND name = _name);
    RETURN FOUND AND set_config('synchronous_commit', 'off', true) IS NOT NULL;
END $$
"""

# Returns the capacity of each released or asked name that has waiters. A release that a crash undoes expires instead.
RELEASE = f"""
CREATE OR REPLACE FUNCTION {{schema}}.release_leases(_service text, _run bigint, _only text, _asked jsonb)
RETURNS jsonb {PLPGSQL} AS $$
DECLARE
    _ text := set_config('synchronous_commit', 'off', true);
    _name text;
    _line text;
    _key record;
    _capacity integer;
BEGIN
    FOR _line, _capacity IN
        DELETE FROM {{schema}}.holders WHERE generation = _run AND name = coalesce(_only, name) RETURNING name, capacity
    LOOP
        _asked := jsonb_build_object(_line, _capacity) || _asked;
    END LOOP;
    FOR _line IN SELECT jsonb_object_keys(_asked) LOOP
        _name := substring(_line FROM '^limit:(.*)');
        IF _name IS NULL THEN  -- a role that uses no limits need not be allowed to read their keys
            PERFORM FROM {WAITERS} AND available_at <= now() ORDER BY created_at LIMIT 1;
        ELSE
            SELECT waiters_from INTO _key FROM {KEY};
            PERFORM WHERE {HAS_WAITERS};
        END IF;
        IF NOT FOUND THEN
            _asked := _asked - _line;
        END IF;
    END LOOP;
    RETURN nullif(_asked, jsonb_build_object());
END $$
"""

# `Waiters.wake` describes the arguments. A periodic caller never waits for a key, and reads its line from the start.
WAKE = f"""
CREATE FUNCTION {{schema}}.wake_slots(
    _service text, _line text, _capacity integer, _most integer, _spare integer, _is_periodic boolean
) RETURNS integer {PLPGSQL} AS $$
DECLARE
    _name text := substr(_line, 7);
    _lock bigint := hashtextextended(_service || '/' || _line, 0);
    _key {{schema}}.limit_keys;
    _bookmarks timestamptz[];
    _head record;
    _room integer;
    _rows bigint[];
    _woken jsonb;
BEGIN
    IF _is_periodic THEN
        SELECT * INTO _key FROM {KEY};
        IF _key.waiters_from IS NULL AND (SELECT count(*) FROM {HOLDERS}) >= _capacity THEN
            RETURN 0;
        ELSIF NOT pg_try_advisory_xact_lock(_lock) THEN
            RETURN 0;
        END IF;
    ELSE
        PERFORM pg_advisory_xact_lock(_lock);
    END IF;
    SELECT * INTO _key FROM {KEY};
    IF _is_periodic THEN
        _bookmarks := _key.waiters_from;
        _key.waiters_from := NULL;
    END IF;
    {_in_line("SELECT * INTO _head FROM {line} LIMIT 1", IS_DUE, "LIMIT 1")}
    IF _head.created_at < _bookmarks[_head.rank + 1] THEN
        {_save(waiters_from="NULL")}
    ELSIF _is_periodic THEN
        _key.waiters_from := _bookmarks;
    END IF;
    _room := _capacity - (SELECT count(*) FROM {HOLDERS});
    IF _room <= 0 OR _head.id IS NULL THEN
        RETURN 0;
    END IF;
    SELECT _room - count(*) FILTER (WHERE queue = _head.queue AND (rank, created_at) <= (_head.rank, _head.created_at)),
        jsonb_object_agg(id, generation) INTO _room, _key.woken FROM {WOKEN};
    _room := greatest(least(_room, _most) + _spare, 0);
    {_in_line("_rows := ARRAY(SELECT id FROM {line} LIMIT _room)", IS_DUE, "LIMIT _room FOR UPDATE SKIP LOCKED")}
    WITH changed AS (
        UPDATE {{schema}}.inbox SET available_at = now(), leased_until = NULL, relay_error = NULL
        WHERE id = ANY(_rows) RETURNING id, generation
    ) SELECT jsonb_object_agg(id, generation) INTO _woken FROM changed;
    IF _woken IS NOT NULL THEN
        {_save(woken="coalesce(_key.woken || _woken, _woken)")}
    END IF;
    RETURN cardinality(_rows);
END $$
"""

# `LimitKeys.join_line` describes the arguments.
JOIN = f"""
CREATE FUNCTION {{schema}}.join_line(_service text, _name text, _order integer, _since timestamptz) RETURNS boolean
{PLPGSQL} AS $$
DECLARE
    _key {{schema}}.limit_keys;
BEGIN
    SELECT * INTO _key FROM {KEY};
    IF _key.priority_order IS DISTINCT FROM _order THEN
        {_save(priority_order="_order", waiters_from="NULL")}
    ELSIF _since < ANY(_key.waiters_from) THEN
        {_save(waiters_from="ARRAY(SELECT least(t, _since) FROM unnest(_key.waiters_from) t)")}
    END IF;
    RETURN true;
END $$
"""


def upgrade() -> None:
    ranked = f"(service, relay_error, ({CLASS}), created_at) WHERE {IS_WAITER}"
    create_index("inbox_ranked_waiters_idx", "inbox", ranked)
    schema = op.get_context().version_table_schema
    for name, kind in COLUMNS.items():
        op.add_column("limit_keys", sa.Column(name, kind), schema=schema)
    # Before PostgreSQL 18, a backward scan reads deduplicated entries oldest first.
    op.execute(f'ALTER INDEX "{schema}".limit_keys_pkey SET (deduplicate_items = off)')
    for function in (TAKE, PASS, CHARGE, RELEASE, WAKE, JOIN):
        op.execute(function.format(schema=f'"{schema}"'))


def downgrade() -> None:
    schema = op.get_context().version_table_schema
    leases, limits = _load("0030_leases.py"), _load("0033_limits.py")
    parts = {"schema": f'"{schema}"', "now": limits["NOW"], "is_contended": limits["IS_CONTENDED"]}
    parts["is_behind"] = limits["IS_BEHIND"].format(**parts)
    for function in (limits["TAKE"], limits["PASS"], limits["CHARGE"], leases["RELEASE"]):
        op.execute(function.format(**parts).replace("CREATE FUNCTION", "CREATE OR REPLACE FUNCTION"))
    op.execute(f'DROP FUNCTION "{schema}".wake_slots, "{schema}".join_line')
    op.execute(f'ALTER INDEX "{schema}".limit_keys_pkey RESET (deduplicate_items)')
    for name in COLUMNS:
        op.drop_column("limit_keys", name, schema=schema)
    op.drop_index("inbox_ranked_waiters_idx", schema=schema)


def _load(name: str) -> dict[str, Any]:
    return run_path(str(Path(__file__).with_name(name)))
