-- Spell a JSON number as Python does. Returns NULL where the two may differ.
CREATE OR REPLACE FUNCTION core.canonical_number(literal text)
RETURNS text
LANGUAGE plpgsql
IMMUTABLE STRICT
SET extra_float_digits TO '1'
AS $$
DECLARE
    number double precision;
BEGIN
    IF literal ~ '^-?[0-9]+$' THEN
        RETURN CASE WHEN literal = '-0' THEN '0' WHEN length(literal) < 3000 THEN literal END;
    END IF;
    number := literal;
    IF abs(number) >= 1e15 THEN
        RETURN NULL;
    END IF;
    RETURN number::text || CASE WHEN number::text ~ '[.e]' THEN '' ELSE '.0' END;
END $$;
