"""Run a delivery in a pool process, and hand work over to the pool. Start with `child`."""
