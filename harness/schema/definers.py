"""Find the SECURITY DEFINER functions that cannot work, because their tables have been given to another role."""

#: The table that each function writes as its owner, and the privileges that this takes.
DEFINERS = {
    "set_tripwire": ("tripwires", "SELECT,INSERT,DELETE"),
    "check_tripwire": ("tripwires", "SELECT,INSERT,DELETE"),
    "check_fence": ("tripwires", "SELECT,INSERT,DELETE"),
    "keep_dead_letter": ("audit_messages", "INSERT"),
    "expire_audit_message": ("audit_messages", "SELECT,DELETE"),
    "note_dead_letter": ("dead_letter_changes", "INSERT"),
}
#: A hardened database may deny what `build_query` reads.
MAY_QUERY = "has_table_privilege('pg_catalog.pg_proc', 'SELECT')"


def build_query(schema: str) -> str:
    """Return a query for the `function`, `table` and `table_owner` of each function whose owner lacks a privilege."""
    needs = ", ".join(f"('{name}', '{table}', '{verbs}')" for name, (table, verbs) in DEFINERS.items())
    return f"""SELECT DISTINCT function, "table", quote_ident(pg_get_userbyid(c.relowner)) AS table_owner
        FROM (VALUES {needs}) AS needs (function, "table", verbs)
        JOIN pg_proc p ON p.proname = function AND p.pronamespace = to_regnamespace('{schema}') AND p.prosecdef
        JOIN pg_class c ON c.relname = "table" AND c.relnamespace = p.pronamespace,
        unnest(string_to_array(verbs, ',')) AS verb
        WHERE NOT (
            has_schema_privilege(p.proowner, p.pronamespace, 'USAGE') AND has_table_privilege(p.proowner, c.oid, verb)
        ) ORDER BY function"""
