-- Return the index keys by which an error's text is searched.
CREATE OR REPLACE FUNCTION core.trigram_keys(id bigint, content text)
RETURNS bigint[]
LANGUAGE plpgsql
IMMUTABLE PARALLEL SAFE STRICT COST 10000
AS $$
DECLARE
    bytes bytea := convert_to(lower(content), 'UTF8');
    block bigint := (id >> 14) << 24;
BEGIN
    RETURN ARRAY(
        SELECT block | (get_byte(bytes, i) << 16) | (get_byte(bytes, i + 1) << 8) | get_byte(bytes, i + 2)
        FROM (SELECT generate_series(0, length(bytes) - 3) AS i) positions
    );
END $$;
