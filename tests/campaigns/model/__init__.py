"""An explicit-state model checker that explores every interleaving of the protocol within fixed bounds."""
