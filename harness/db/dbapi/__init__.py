"""The drivers' connections and cursors, and their differences."""
