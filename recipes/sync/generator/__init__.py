"""Writes the blocking proxies; see ``python -m recipes.sync.generator``."""
