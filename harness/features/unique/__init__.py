"""`unique=`: merge the jobs of one key, and never let them overlap."""
