"""What beat runs: pruning, replay, the sweep and their schedule."""
