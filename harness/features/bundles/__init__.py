"""Bundles: several messages for one trip to a pool process, and shared transactions."""
