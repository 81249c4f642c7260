"""Open, send and close alerts."""
