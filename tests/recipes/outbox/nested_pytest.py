"""The options for a pytest process that a test starts."""

from __future__ import annotations

PLUGINS = ["-ppytest_asyncio.plugin", "-ppytest_timeout", "-pno:cacheprovider"]
"""Only those that the configuration names. Importing the others would take longer than the tests."""
