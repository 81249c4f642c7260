"""Tools for operators. These modules load on first use, and the core imports none of them."""
