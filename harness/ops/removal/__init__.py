"""Take the waiting work out of a database: to leave the harness, or to make a copy harmless."""
