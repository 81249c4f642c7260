"""Tables, migrations and the check of the schema's version."""
