"""The run history: a bounded, searchable record of finished runs."""
