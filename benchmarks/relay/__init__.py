"""Benchmark the relay's latency and throughput, including ordering keys and a large backlog."""
