"""Report outcomes to the log and Sentry."""
