"""Tasks that run once per cluster."""
