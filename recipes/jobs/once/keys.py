"""Key layout of run-once tasks: ``once/<name>/record`` and the lock ``once/<name>/lock``. Names may contain slashes."""

from __future__ import annotations

from recipes.locks.keys import CONTENDER_PATTERN

ONCE = "once/"

RECORD = "/record"
LOCK = "/lock"

ONCE_PATTERNS = {ONCE: rf"/(?P<record>{RECORD[1:]})|{LOCK}/(?P<claims>{CONTENDER_PATTERN})"}
"""By root: matches what follows ``<root><name>``."""
