"""The commands that migrate, audit and erase a database."""
