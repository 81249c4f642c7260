-- Spell a JSON value as the digest requires. Returns NULL if SQL cannot, or if it is nested deeper than `levels`.
CREATE OR REPLACE FUNCTION core.canonical_json(value json, levels integer)
RETURNS text
LANGUAGE plpgsql
IMMUTABLE STRICT
AS $$
DECLARE
    blanks CONSTANT text := ' ' || chr(9) || chr(10) || chr(13);
BEGIN
    IF levels = 0 THEN
        RETURN NULL;
    END IF;
    CASE json_typeof(value)
    WHEN 'object' THEN
        RETURN (
            SELECT CASE WHEN count(*) = count(pair) THEN
                '{' || coalesce(string_agg(pair, ',' ORDER BY key COLLATE "C"), '') || '}' END
            FROM (
                SELECT DISTINCT ON (e.key) e.key,
                    core.canonical_text(e.key) || ':' || core.canonical_json(e.value, levels - 1) AS pair
                FROM json_each(value) WITH ORDINALITY AS e(key, value, n) ORDER BY e.key, e.n DESC
            ) pairs);
    WHEN 'array' THEN
        RETURN (
            SELECT CASE WHEN count(*) = count(item) THEN
                '[' || coalesce(string_agg(item, ',' ORDER BY n), '') || ']' END
            FROM (
                SELECT e.n, core.canonical_json(e.value, levels - 1) AS item
                FROM json_array_elements(value) WITH ORDINALITY AS e(value, n) OFFSET 0
            ) items);
    WHEN 'string' THEN
        RETURN core.canonical_text(value #>> '{}');
    WHEN 'number' THEN
        RETURN core.canonical_number(btrim(value::text, blanks));
    ELSE
        RETURN btrim(value::text, blanks);
    END CASE;
END $$;
