"""Example applications and demos."""
