"""Send mutated messages to a real worker, which must stay up and account for each one."""
