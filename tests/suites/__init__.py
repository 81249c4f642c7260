"""Which tests each command runs, in which order, and on which machine of a parallel CI run."""
