"""Record signed GitHub webhooks in order, per repository."""
