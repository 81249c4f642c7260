"""Record GitHub repository activity exactly once per webhook delivery."""
