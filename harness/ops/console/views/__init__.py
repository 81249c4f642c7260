"""The content of each page, and its forms."""
