"""Distributed cron: each scheduled time runs in one process."""
