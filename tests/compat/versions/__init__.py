"""Supported dependency versions, and the effect of the package on code that does not use it."""
