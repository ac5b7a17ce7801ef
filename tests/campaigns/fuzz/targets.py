"""The fuzz targets by name."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from tests.campaigns.fuzz import http2, parsers


class Target(NamedTuple):
    """A check, and valid inputs from which mutations start."""

    check: Callable[[bytes], None]
    seeds: list[bytes]


TARGETS = {
    "http2": Target(http2.check, http2.SEEDS),
    "hpack": Target(parsers.check_hpack, parsers.HPACK_SEEDS),
    "json": Target(parsers.check_json, parsers.JSON_SEEDS),
    "peer": Target(parsers.check_peer, parsers.PEER_SEEDS),
    "wal": Target(parsers.check_wal, parsers.WAL_SEEDS),
}
