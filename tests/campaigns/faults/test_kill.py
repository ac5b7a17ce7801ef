"""Real processes, ended in every way while clients write."""

from __future__ import annotations

import time

import pytest

from kvserver.node.shell.crash_points import NAMES, CrashPoints
from kvserver.proto.rpc_pb2 import LeaseGrantRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest, PutRequest
from tests.campaigns.faults.armed_node import ArmedNode
from tests.campaigns.faults.campaign import Campaign
from tests.campaigns.faults.checker import Event
from tests.campaigns.faults.client import Api, Watcher
from tests.support.processes import NodeProcess
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.mark.guarantee
def test_kill_9_under_writers_loses_nothing_acknowledged() -> None:
    with Campaign(NodeProcess(args=["--snapshot-count=300"]), seed=1) as campaign:
        for _ in range(3):
            done = campaign.kill_round(acknowledged_min=250)
            assert done.acknowledged >= 250
        assert sum(done.unknown for done in campaign.rounds) > 0
        # A watcher that saw the last write before the kill may still be reconnecting.
        until(lambda: all(watcher.resumptions >= 3 for watcher in campaign.watchers), "a watcher did not resume")


@pytest.mark.guarantee
def test_acknowledged_writes_survive_every_crash_point() -> None:
    with Campaign(ArmedNode(args=["--snapshot-count=50"]), seed=2) as campaign:
        names = sorted(NAMES, key=lambda name: "snapshot" not in name)
        campaign.crash_rounds([f"{name}:{1 if 'snapshot' in name else 20 + at}" for at, name in enumerate(names)])
        assert len(campaign.rounds) == len(NAMES)


def test_server_stops_cleanly_on_sigterm_while_clients_are_writing() -> None:
    with Campaign(NodeProcess(), seed=3) as campaign:
        done = campaign.stop_round(acknowledged_min=200)
        assert done.acknowledged >= 200
        assert "Traceback" not in campaign.node.log_path.read_text()


def test_unknown_crash_point_name_raises_value_error() -> None:
    with pytest.raises(ValueError, match="no crash point"):
        CrashPoints("after_lunch")


def test_lease_gets_its_full_ttl_after_kill_9_and_then_expires_with_its_key() -> None:
    node = NodeProcess()
    watcher = None
    try:
        node.start()
        api = Api(node.endpoint)
        # The TTL must be longer than the time that it takes to start the watcher and to restart the node.
        ttl = api.lease_grant(LeaseGrantRequest(ID=7, TTL=8)).TTL
        api.put(PutRequest(key=b"leased", value=b"x", lease=7))
        watcher = Watcher(node.endpoint)
        watcher.start()
        watcher.wait_for(2)
        node.kill()
        killed = time.monotonic()
        api.close()
        node.start()
        api = Api(node.endpoint)
        assert list(api.lease_time_to_live(LeaseTimeToLiveRequest(ID=7, keys=True)).keys) == [b"leased"]
        watcher.wait_for(3)
        assert time.monotonic() - killed >= ttl, "it ended before its time"
        assert watcher.responses[-1] == (3, [Event(b"leased", 3, None)])
        assert not api.lease_leases(LeaseLeasesRequest()).leases
        api.close()
    finally:
        if watcher is not None:
            watcher.close()
        node.close()
