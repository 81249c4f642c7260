"""`harness check`: each setting that can break a promise has a check. docs/reference/checks.md lists them."""
