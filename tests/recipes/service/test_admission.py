"""When a started process stops waiting for the store, and so becomes ready."""

from __future__ import annotations

from contextvars import copy_context
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from recipes._runtime.error_classification import NO_LEADER_TEXT
from recipes.discovery.health_check import in_health_check
from recipes.service.admission import Admission


def client(*, is_unreachable: bool = False, outage_note: str = "", problem: str = "") -> Mock:
    client = Mock()
    client._core.channel = SimpleNamespace(is_unreachable=is_unreachable, outage_note=outage_note)
    client._problems.current.return_value = [SimpleNamespace(problem=SimpleNamespace(kind=problem))] if problem else []
    return client


@pytest.mark.parametrize(
    ("state", "is_replacement", "is_pending"),
    [
        ({}, True, True),
        ({"is_unreachable": True}, True, False),
        ({"is_unreachable": True}, False, True),
        ({"outage_note": NO_LEADER_TEXT}, True, False),
        ({"outage_note": NO_LEADER_TEXT}, False, True),
        ({"problem": "config_fallback"}, False, False),
        ({"problem": "config_rejected"}, False, True),
    ],
    ids=str,
)
def test_only_a_replacement_or_a_process_with_cached_settings_is_admitted_during_an_outage(
    state: dict[str, object], is_replacement: bool, is_pending: bool
) -> None:
    admission = Admission(client(**state), SimpleNamespace(is_accepted=False), None, is_replacement=is_replacement)
    assert admission.is_pending() is is_pending


def test_admitted_process_does_not_wait_again_when_it_registers_another_address() -> None:
    announcer = SimpleNamespace(is_accepted=True)
    admission = Admission(client(), announcer, None, is_replacement=False)
    assert not admission.is_pending()
    announcer.is_accepted = False
    assert not admission.is_pending()


@pytest.mark.parametrize("registers", [False, True])
def test_health_check_does_not_wait_for_its_own_registration_but_does_for_a_workers_lease(registers: bool) -> None:
    announcer = SimpleNamespace(is_accepted=False) if registers else None
    admission = Admission(client(), announcer, SimpleNamespace(was_opened=False), is_replacement=False)
    health_check = copy_context()
    health_check.run(in_health_check.set, True)
    assert health_check.run(admission.is_pending) is not registers
    assert admission.is_pending()
