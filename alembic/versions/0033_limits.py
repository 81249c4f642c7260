"""Add the tables of unique jobs and limits, and `take_limits`, which starts a job under all of its limits or none.

Locks: none on existing tables.

Earlier releases work with it unchanged.
"""

import sqlalchemy as sa

from alembic import op

revision = "0033"
down_revision = "0032"
branch_labels = None
depends_on = None

TIME = sa.DateTime(timezone=True)
# `LimitKeys.take` describes the arguments and the result. The planner settings keep a plan that
# was made for empty tables fit for full ones.
TAKE = """
CREATE FUNCTION {schema}.take_limits(
    _service text, _consumer text, _job_id text, _task text, _tenant text, _worker text, _run bigint, _lease float8,
    _queue text, _since timestamptz, _patience float8, _is_alone boolean, _is_frozen boolean, _previous bigint,
    _names text[], INOUT _slots integer[], _spacings float8[], _bursts integer[],
    OUT _waits_for text, OUT _is_overtaken boolean, OUT _delay float8, OUT _debts float8[], OUT _released jsonb
) LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    _ text;
    _key {schema}.limit_keys;
    _override {schema}.limit_overrides;
    _place timestamptz := coalesce(_since, 'infinity');
    _now timestamptz;
    _latest timestamptz;
    _reserved integer;
    _reserved_starts integer;
    _awaited text;
    _other {schema}.limit_keys;
    _running integer;
    _usable integer[] := _slots;
    _held float8;
    _wait float8;
    _line text;
    _has_reservation boolean := false;
    _must_survive boolean := NOT _is_alone;
BEGIN
    IF _previous IS NOT NULL THEN
        FOR _line, _running IN DELETE FROM {schema}.holders WHERE generation = _previous RETURNING name, capacity LOOP
            -- This job takes a slot of its own key again, or wakes the waiters when it is refused.
            CONTINUE WHEN substr(_line, 7) = ANY(_names);
            PERFORM FROM {schema}.inbox WHERE service = _service AND starts_with(relay_error, 'waits for: ')
                AND relay_error = 'waits for: ' || _line ORDER BY created_at LIMIT 1;
            IF FOUND THEN
                _released := jsonb_build_object(_line, _running) || coalesce(_released, '{{}}');
            END IF;
        END LOOP;
    END IF;
    FOREACH _line IN ARRAY _names LOOP
        _ := pg_advisory_xact_lock(hashtextextended(_service || '/limit:' || _line, 0));
    END LOOP;
    _now := {now};
    _delay := 0;
    _debts := _spacings;
    FOR n IN 1..cardinality(_names) LOOP
        SELECT * INTO _override FROM {schema}.limit_overrides WHERE service = _service AND name = _names[n];
        IF FOUND THEN
            _slots[n] := coalesce(_override.concurrency, _slots[n]);
            _spacings[n] := coalesce(_override.spacing, _spacings[n]);
            _bursts[n] := coalesce(_override.burst, _bursts[n]);
        END IF;
        SELECT * INTO _key FROM {schema}.limit_keys WHERE service = _service AND name = _names[n];
        _reserved := 0;
        _reserved_starts := 0;
        IF _key.reserved_until > _now THEN
            _has_reservation := _has_reservation OR _key.reserved_since = _place;
            SELECT count(*), substring(max(relay_error) FROM '^waits for: (.*)') INTO _reserved, _awaited
            FROM {schema}.inbox WHERE id = _key.reserved_for AND created_at < _place
                AND available_at <= {now} AND relay_error IS DISTINCT FROM 'paused';
            -- A reserved start stops the whole key, so it is kept only during a wait for a rate that is no slower.
            -- Nothing is kept during a hold.
            SELECT * INTO _other FROM {schema}.limit_keys
            WHERE service = _service AND name = substring(_awaited FROM '^rate:(.*)');
            _reserved := CASE WHEN _other.held_until > _now THEN 0 ELSE _reserved END;
            _reserved_starts := CASE WHEN _awaited IS NULL OR _other.spacing <= _spacings[n] THEN _reserved ELSE 0 END;
        END IF;
        IF _slots[n] > 0 THEN
            _usable[n] := _slots[n] - _reserved;
            _line := 'limit:' || _names[n];
            IF _waits_for IS NULL THEN
                IF {is_behind} THEN
                    _waits_for := _line;
                ELSE
                    SELECT count(*) INTO _running FROM {schema}.holders
                    WHERE service = _service AND name = _line AND generation <> _run;
                    IF _running >= _usable[n] THEN
                        _waits_for := _line;
                        _is_overtaken := EXISTS (
                            SELECT FROM {schema}.holders
                            WHERE service = _service AND name = _line AND arrived_at > _place
                        );
                    END IF;
                END IF;
            END IF;
        END IF;
        CONTINUE WHEN _waits_for IS NOT NULL OR (_spacings[n] = 0 AND _key.held_until IS NULL);
        -- A change of rate also applies to the starts that are still being paid off.
        _held := greatest(date_part('epoch', _key.held_until - _now), 0);
        _debts[n] := greatest(_held, date_part('epoch', _key.charged_at - _now)
            + date_part('epoch', _key.paid_at - _key.charged_at) * _spacings[n] / _key.spacing);
        _wait := _debts[n] - (_bursts[n] - 1) * _spacings[n];
        _delay := greatest(_delay, _held, _wait);
        _line := 'rate:' || _names[n];
        IF greatest(_held, _wait + _reserved_starts * _spacings[n]) > _patience THEN
            _waits_for := _line;
            _is_overtaken := _key.arrived_at > _place;
        END IF;
        -- Waiters that could start soon have been promised start times, so the line is worth a query only then.
        IF _is_overtaken OR (_waits_for IS NULL AND (_key.promised_until > _now OR _is_frozen)) THEN
            IF {is_behind} THEN
                _waits_for := _line;
                _is_overtaken := false;
            END IF;
        END IF;
    END LOOP;
    IF _waits_for IS NOT NULL THEN
        IF _previous IS NOT NULL THEN  -- `pass_slot` may have given this job some of its slots
            DELETE FROM {schema}.holders WHERE generation = _run AND starts_with(name, 'limit:');
        END IF;
        _slots := _usable;
        RETURN;
    END IF;
    FOR n IN 1..cardinality(_names) LOOP
        IF _slots[n] > 0 THEN
            INSERT INTO {schema}.holders
                (generation, name, service, consumer, job_id, task, tenant, worker, capacity, expires_at, arrived_at)
            VALUES (_run, 'limit:' || _names[n], _service, _consumer, _job_id, _task, _tenant, _worker, _slots[n],
                clock_timestamp() + _lease * interval '1 s', coalesce(_since, now()))
            ON CONFLICT (generation, name) DO UPDATE SET expires_at = excluded.expires_at;
            _must_survive := true;
        END IF;
        IF _spacings[n] > 0 THEN
            _wait := greatest(_debts[n], _delay) + _spacings[n];
            _latest := _now + _wait * interval '1 s';
            UPDATE {schema}.limit_keys
            SET charged_at = _now, paid_at = _latest, spacing = _spacings[n], arrived_at = coalesce(_since, now())
            WHERE service = _service AND name = _names[n];
            IF NOT FOUND THEN
                INSERT INTO {schema}.limit_keys (service, name, charged_at, paid_at, spacing, arrived_at)
                VALUES (_service, _names[n], _now, _latest, _spacings[n], coalesce(_since, now()))
                ON CONFLICT (service, name) DO UPDATE SET charged_at = _now, paid_at = _latest, spacing = _spacings[n];
            END IF;
            -- A crash may lose a charge that is paid off before the server can be back.
            _must_survive := _must_survive OR _wait > 0.01;
        END IF;
        IF _has_reservation THEN
            UPDATE {schema}.limit_keys SET reserved_until = NULL
            WHERE service = _service AND name = _names[n] AND reserved_since = _since;
        END IF;
    END LOOP;
    IF NOT _must_survive THEN
        _ := set_config('synchronous_commit', 'off', true);
    END IF;
END $$
"""
# The two shortcuts past `take_limits`, which `LimitKeys.take_quickly` describes. One statement replaces the slot's row,
# so every admission counts it exactly once and no lock is needed.
PASS = """
CREATE FUNCTION {schema}.pass_slot(
    _name text, _slots integer, _previous bigint, _run bigint, _job_id text, _tenant text, _lease float8,
    _since timestamptz
) RETURNS boolean LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    UPDATE {schema}.holders h SET generation = _run, job_id = _job_id, tenant = _tenant, capacity = _slots,
        acquired_at = now(), expires_at = clock_timestamp() + _lease * interval '1 s',
        arrived_at = coalesce(_since, now())
    WHERE generation = _previous AND substr(name, 7) = _name
        AND (SELECT count(*) FROM {schema}.holders WHERE service = h.service AND name = h.name) <= _slots
        AND (
            SELECT true FROM {schema}.inbox WHERE service = h.service AND starts_with(relay_error, 'waits for: ')
                AND relay_error = 'waits for: ' || h.name ORDER BY created_at LIMIT 1
        ) IS NULL
        AND (SELECT true FROM {schema}.limit_overrides WHERE service = h.service AND name = _name) IS NULL
        AND (SELECT {is_contended} FROM {schema}.limit_keys WHERE service = h.service AND name = _name) IS NOT TRUE;
    RETURN FOUND AND set_config('synchronous_commit', 'off', true) IS NOT NULL;
END $$
"""
CHARGE = """
CREATE FUNCTION {schema}.charge_rate(_service text, _name text, _spacing float8, _debt float8, _since timestamptz)
RETURNS boolean LANGUAGE plpgsql SET enable_seqscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    _ text := pg_advisory_xact_lock(hashtextextended(_service || '/limit:' || _name, 0));
    _now timestamptz := clock_timestamp();
BEGIN
    UPDATE {schema}.limit_keys SET charged_at = _now, paid_at = greatest(paid_at, _now) + _spacing * interval '1 s',
        arrived_at = coalesce(_since, now())
    WHERE service = _service AND name = _name AND spacing = _spacing AND paid_at <= _now + _debt * interval '1 s'
        AND ({is_contended}) IS NOT TRUE
        AND NOT EXISTS (SELECT FROM {schema}.limit_overrides WHERE service = _service AND name = _name);
    RETURN FOUND AND set_config('synchronous_commit', 'off', true) IS NOT NULL;
END $$
"""
IS_CONTENDED = "greatest(held_until, promised_until, reserved_until) > now()"
# A waiter that was woken after this transaction began is due at a later time than `now()`.
NOW = "(CASE WHEN _is_frozen THEN now() ELSE clock_timestamp() END)"
# Waiters of another queue do not count, since that queue may have a backlog or no worker.
IS_BEHIND = """EXISTS (
    SELECT FROM (
        SELECT queue FROM {schema}.inbox WHERE service = _service AND starts_with(relay_error, 'waits for: ')
            AND relay_error = 'waits for: ' || _line AND created_at < _place AND available_at <= {now}
        ORDER BY created_at LIMIT 100
    ) earliest WHERE queue = _queue
)"""


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    now, false = sa.text("now()"), sa.text("false")
    op.create_table(
        "unique_jobs",
        *(sa.Column(name, sa.Text, nullable=False) for name in ("consumer", "job_id", "service", "name", "tiebreak")),
        sa.Column("sent_at", TIME, nullable=False),
        sa.Column("screened", sa.Boolean, nullable=False, server_default=false),
        sa.Column("registered_at", TIME, nullable=False, server_default=now),
        sa.Column("first_at", TIME, server_default=now),
        *(sa.Column(name, TIME) for name in ("turn_at", "expires_at")),
        sa.PrimaryKeyConstraint("consumer", "job_id", name="unique_jobs_pkey"),
        schema=schema,
    )
    op.create_index("unique_jobs_name_idx", "unique_jobs", ["service", "name"], schema=schema)
    op.create_table(
        "merged_jobs",
        *(sa.Column(name, sa.Text, nullable=False) for name in ("job_id", "consumer", "service", "task", "survivor")),
        sa.Column("tenant", sa.Text),
        sa.Column("skipped", sa.Boolean, nullable=False),
        sa.Column("merged_at", TIME, nullable=False, server_default=now),
        sa.PrimaryKeyConstraint("job_id", "consumer", name="merged_jobs_pkey"),
        schema=schema,
    )
    op.create_index("merged_jobs_survivor_idx", "merged_jobs", ["survivor"], schema=schema)
    op.create_index("merged_jobs_age_idx", "merged_jobs", ["service", "merged_at"], schema=schema)
    op.create_table(
        "limit_keys",
        *(sa.Column(name, sa.Text) for name in ("service", "name")),
        *(sa.Column(name, TIME) for name in ("charged_at", "paid_at", "promised_until", "held_until")),
        sa.Column("spacing", sa.Double),
        *(sa.Column(name, TIME) for name in ("arrived_at", "reserved_since", "reserved_until")),
        sa.Column("reserved_for", sa.BigInteger),
        sa.PrimaryKeyConstraint("service", "name", name="limit_keys_pkey"),
        schema=schema,
    )
    op.create_table(
        "limit_overrides",
        *(sa.Column(name, sa.Text, nullable=False) for name in ("service", "name", "actor", "reason")),
        *(sa.Column(name, sa.Integer) for name in ("concurrency", "burst")),
        sa.Column("rate", sa.Text),
        sa.Column("since", TIME, nullable=False, server_default=now),
        sa.Column("spacing", sa.Double),
        sa.PrimaryKeyConstraint("service", "name", name="limit_overrides_pkey"),
        schema=schema,
    )
    # These tables are often nearly empty, and truncating them would lock out the workers.
    for table in ("unique_jobs", "limit_keys"):
        op.execute(f'ALTER TABLE "{schema}".{table} SET (vacuum_truncate = false)')
    parts = {"schema": f'"{schema}"', "now": NOW}
    op.execute(TAKE.format(is_behind=IS_BEHIND.format(**parts), **parts))
    for function in (PASS, CHARGE):
        op.execute(function.format(is_contended=IS_CONTENDED, **parts))


def downgrade() -> None:
    schema = op.get_context().version_table_schema
    for function in ("take_limits", "pass_slot", "charge_rate"):
        op.execute(f'DROP FUNCTION "{schema}".{function}')
    for table in ("limit_overrides", "limit_keys", "merged_jobs", "unique_jobs"):
        op.drop_table(table, schema=schema)
