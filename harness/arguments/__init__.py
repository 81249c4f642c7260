"""A job's message and its arguments: validation, serialization, digests and masking. Start with `validation`."""
