-- Spell a JSON string as Python does, in ASCII.
CREATE OR REPLACE FUNCTION core.canonical_text(value text)
RETURNS text
LANGUAGE sql
IMMUTABLE STRICT
AS $$
    SELECT '"' || coalesce(string_agg(
        CASE
            WHEN c = '"' OR code = 92 THEN chr(92) || c
            WHEN code BETWEEN 32 AND 126 THEN c
            WHEN code BETWEEN 8 AND 13 AND code <> 11 THEN chr(92) || substr('btn_fr', code - 7, 1)
            WHEN code < 65536 THEN chr(92) || 'u' || lpad(to_hex(code), 4, '0')
            ELSE chr(92) || 'u' || to_hex(55296 + (code - 65536) / 1024)
                || chr(92) || 'u' || to_hex(56320 + (code - 65536) % 1024)
        END, '' ORDER BY n), '') || '"'
    FROM (
        SELECT c, n, ascii(c) AS code FROM string_to_table(value, NULL) WITH ORDINALITY AS characters(c, n)
    ) codes
$$;
