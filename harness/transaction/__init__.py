"""A job's transaction, on whichever connection the application uses. Start with `transaction`."""
