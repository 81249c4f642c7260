"""Operator actions shared by the CLI, the HTTP API and the console pages."""
