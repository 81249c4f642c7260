"""Access control: identities, tokens, scopes and masking."""
