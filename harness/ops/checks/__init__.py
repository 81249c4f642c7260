"""Detect configurations that break a guarantee. docs/reference/checks.md lists the checks."""
