"""Run a release's own tests and documented examples against the current code: `make compat-release`."""
