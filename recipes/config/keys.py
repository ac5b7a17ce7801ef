"""Key layout of a configuration: suffixes of its own key, which can be any key. See :mod:`recipes.config`."""

from __future__ import annotations

HISTORY = "@history/"
SCHEMA = "@schema"
STAGED = "@staged"
REFUSED = "@refused/"
READERS = "@readers/"

CONFIG_PATTERN = (
    rf"{REFUSED}(?P<refused>.+)\Z|{READERS}(?P<readers>.+)\Z"
    rf"|@(?P<marks>{SCHEMA[1:]}|{STAGED[1:]}|{HISTORY[1:]}[^/]+)\Z"
)
"""Matches the suffix of a configuration's auxiliary keys."""


def schema_key(key: str) -> str:
    """Return the key of a configuration's schema."""
    return key + SCHEMA


def refusals_prefix(key: str) -> str:
    """Return the prefix of a configuration's rejection reports; the instance name and the pid follow."""
    return key + REFUSED


def reached_prefix(key: str) -> str:
    """Return the prefix under which instances confirm a canary rollout. Roles that may report rejections cover it."""
    return f"{key}{REFUSED}@reached/"


def last_good_key(key: str) -> str:
    """Return the key of the last good version, which running processes use. It is deleted with the reports."""
    return f"{key}{REFUSED}@last-good"


def readers_prefix(key: str, digest: str = "") -> str:
    """Return the prefix of the records of all processes, or of those whose schema has this digest."""
    return f"{key}{READERS}processes/" + (f"{digest}/" if digest else "")


def models_prefix(key: str) -> str:
    """Return the prefix of the schemas of the services' models; the digest follows."""
    return f"{key}{READERS}models/"
