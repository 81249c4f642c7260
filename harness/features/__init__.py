"""Optional behaviour of jobs. Each feature builds on the core, and imports no other feature."""
