"""Read, group, edit, replay and discard dead letters."""
