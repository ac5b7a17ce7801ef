"""The generator of the blocking proxies; run ``python -m tests.tools.proxies``."""
