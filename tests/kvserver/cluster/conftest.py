"""Calls that tests make from their own process wait as long as any other wait of a test."""

from __future__ import annotations

import pytest

from kvserver import limits
from tests.support.waiting import SECONDS_MAX


@pytest.fixture(autouse=True)
def patient_channel(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "JOIN_CONNECT_SECONDS", SECONDS_MAX)
    monkeypatch.setattr(limits, "PEER_DIAL_SECONDS", SECONDS_MAX)
