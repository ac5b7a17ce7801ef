"""Writes the blocking proxies; see ``python -m tests.codegen``."""
