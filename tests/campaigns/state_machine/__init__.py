"""A state machine that applies each step to both a real database and a reference model."""
