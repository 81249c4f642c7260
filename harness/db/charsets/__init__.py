"""Work with a database whose encoding is not UTF-8."""
