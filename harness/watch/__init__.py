"""Monitoring: alerts, metrics, health and audit seals."""
