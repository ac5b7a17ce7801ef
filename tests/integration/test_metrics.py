"""What alert rules and dashboards read is there on a cluster: those of etcd's own mixin, and ours."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import urllib.request
from pathlib import Path

import pytest
import yaml

from recipes._tools.inventory.metrics import GAUGES
from tests.support.certificates import TestAuthority
from tests.support.clusters import ClusterProcesses
from tests.support.etcd import etcdctl

pytestmark = [pytest.mark.slow, pytest.mark.processes]

ROOT = Path(__file__).parents[2]
MONITORING = ROOT / "examples/monitoring"

READ_BY_ALERTS = {
    "etcdMembersDown": ("etcd_network_peer_sent_failures_total", {"To"}),
    "etcdNoLeader": ("etcd_server_has_leader", set()),
    "etcdHighNumberOfLeaderChanges": ("etcd_server_leader_changes_seen_total", set()),
    "etcdHighNumberOfFailedGRPCRequests": ("grpc_server_handled_total", {"grpc_code", "grpc_method", "grpc_type"}),
    "etcdGRPCRequestsSlow": ("grpc_server_handling_seconds_bucket", {"grpc_method", "grpc_type", "le"}),
    "etcdMemberCommunicationSlow": ("etcd_network_peer_round_trip_time_seconds_bucket", {"To", "le"}),
    "etcdHighNumberOfFailedProposals": ("etcd_server_proposals_failed_total", set()),
    "etcdHighFsyncDurations": ("etcd_disk_wal_fsync_duration_seconds_bucket", {"le"}),
    "etcdHighCommitDurations": ("etcd_disk_backend_commit_duration_seconds_bucket", {"le"}),
    "etcdDatabaseQuotaLowSpace": ("etcd_server_quota_backend_bytes", set()),
    "etcdExcessiveDatabaseGrowth": ("etcd_mvcc_db_total_size_in_bytes", set()),
    "etcdDatabaseHighFragmentationRatio": ("etcd_mvcc_db_total_size_in_use_in_bytes", set()),
}
SAMPLE = re.compile(r"^(\w+)(?:\{(.*)\})? (\S+)$")


@pytest.fixture(scope="module")
def labels(tmp_path_factory: pytest.TempPathFactory) -> dict[str, set[str]]:
    """The names of a member's samples, and the labels of each."""
    backups = tmp_path_factory.mktemp("backups")
    encrypted = [
        "--listen-metrics-urls=https://127.0.0.1:0",
        *TestAuthority(tmp_path_factory.mktemp("tls")).server().flags(),
    ]
    with ClusterProcesses(args=["--metrics=extensive", f"--backup-dir={backups}", *encrypted]) as cluster:
        member = cluster["m1"]
        assert etcdctl(member.endpoint, "put", "k", "v").exit_code == 0
        with urllib.request.urlopen(f"{member.client_url}/metrics", timeout=10) as answer:
            lines = answer.read().decode().splitlines()
    assert any(line.startswith('etcd_server_client_requests_total{client_api_version="3.5"') for line in lines)
    found: dict[str, set[str]] = {}
    for line in lines:
        if not line.startswith("#"):
            sample = SAMPLE.match(line)
            assert sample is not None, line
            assert not sample[3].endswith(".0"), line
            found[sample[1]] = set(re.findall(r'(\w+)="', sample[2] or ""))
    return found


def test_server_exports_the_metrics_that_etcds_mixin_alerts_read(labels: dict[str, set[str]]) -> None:
    assert not {
        alert: name for alert, (name, wanted) in READ_BY_ALERTS.items() if not wanted <= labels.get(name, {"missing"})
    }


def alerts() -> list[dict[str, str]]:
    groups = yaml.safe_load((MONITORING / "alerts.yaml").read_text())["groups"]
    return [rule for group in groups for rule in group["rules"]]


def queries() -> list[str]:
    """Return what our alerts and panels ask Prometheus."""
    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    return [alert["expr"] for alert in alerts()] + [one["expr"] for panel in panels for one in panel.get("targets", ())]


def test_shipped_alerts_and_dashboards_query_only_existing_metrics(labels: dict[str, set[str]]) -> None:
    labels = labels | {f"recipes_{name}": {"name", "state"} for name in GAUGES}
    with_token = {"kvserver_cluster_waiting", "kvserver_cluster_voters"}  # see tests/cluster/test_autopilot.py
    known = {*labels, "up", *with_token}
    for query in queries():
        # Names are what stands before braces; within them, and after by, on and without, there are labels.
        selected = re.findall(r"(\w+)\{([^}]*)\}", query)
        assert selected, query
        there = {"job", "instance"}.union(*(labels.get(name, ()) for name, _ in selected))
        asked = {label for _, matchers in selected for label in re.findall(r"(\w+)(?:=|!=)", matchers)}
        asked.update(label for group in re.findall(r"\bby \(([^)]*)\)", query) for label in group.split(", "))
        assert ({name for name, _ in selected} - known, asked - there) == (set(), set()), query


def test_the_documentation_explains_every_alert() -> None:
    page = (ROOT / "docs/reference/alerts.md").read_text()
    named = set(re.findall(r"`((?:Kvserver|Recipes)\w+)`", page))
    assert named == {alert["alert"] for alert in alerts()}
    assert f"{len(alerts())} alerts" in page


@pytest.mark.release
def test_each_shipped_alert_fires_in_its_promtool_scenario() -> None:
    promtool = shutil.which("promtool")
    if promtool is None:
        pytest.skip("promtool, a part of Prometheus, is not installed")
    scenarios = Path(__file__).with_name("alerts.yaml")
    done = subprocess.run([promtool, "test", "rules", scenarios], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    tried = set(re.findall(r"alertname: (\w+)", scenarios.read_text()))
    assert tried == {alert["alert"] for alert in alerts()}
