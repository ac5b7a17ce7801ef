"""What the overview says of spares and of unreachable members."""

from __future__ import annotations

import pytest

from kvserver.proto.healing_pb2 import ReportResponse
from recipes.ctl.inventory.alerts.cluster_alerts import alerts
from tests.recipes.ctl.console.samples import reading

pytestmark = [pytest.mark.slow, pytest.mark.one_server_suffices]


@pytest.mark.parametrize(
    ("voter", "spare", "silent", "said"),
    [
        (1, 1, {}, []),
        (1, None, {2: 9}, ["The spare m2 is not responding"]),
        (1, 0, {}, ["The spare m2 is partitioned"]),
        (1, 1, {2: 9}, ["The spare m2 is partitioned"]),
        (None, 0, {}, ["The cluster has no leader", "m1 is not responding"]),
    ],
)
def test_console_alerts_when_a_standby_cluster_member_is_unhealthy(
    voter: int | None, spare: int | None, silent: dict[int, float], said: list[str]
) -> None:
    readings = [reading(1, voter), reading(2, spare, is_spare=True)]
    assert [one.what for one in alerts(readings, [], ReportResponse(size=1, silent_seconds=silent))] == said


@pytest.mark.parametrize(
    ("leaders", "kinds"),
    [
        ([1, None, None], ["not_checked"]),
        ([0, None, None], ["no_leader", "member_down", "member_down"]),
        ([1, 1, None], ["member_down"]),
    ],
)
def test_unreachable_majority_is_down_only_without_a_leader(leaders: list[int | None], kinds: list[str]) -> None:
    readings = [reading(number, leader) for number, leader in enumerate(leaders, 1)]
    assert [one.kind for one in alerts(readings, [])] == kinds
