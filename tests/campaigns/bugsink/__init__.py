"""Send dead letters to Bugsink, a real server for Sentry's protocol, and read their pages in Chromium."""
