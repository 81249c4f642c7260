"""Who may see and do what: identities, tokens, scopes and masking."""
