"""What operators use. These modules load on first use, and the core imports none of them."""
