"""Benchmark jobs, the relay, pruning and listing on large tables."""
