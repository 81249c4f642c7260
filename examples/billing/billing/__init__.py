"""A service that charges each customer once."""
