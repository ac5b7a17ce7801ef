"""What alert rules and dashboards read is there on a cluster: those of etcd's own mixin, and ours."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml

from recipes.ctl.inventory.live.metrics import GAUGES
from tests.support.certificates import TestAuthority
from tests.support.clusters import ClusterProcesses
from tests.support.etcd import etcdctl
from tests.support.processes import NodeProcess

pytestmark = [pytest.mark.slow, pytest.mark.processes]

ROOT = Path(__file__).parents[3]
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
    # Only clusters with a join token export these metrics. They are tested in tests/kvserver/cluster/test_autopilot.py.
    with_token = {"kvserver_cluster_waiting", "kvserver_cluster_voters"}
    known = {*labels, "up", *with_token}
    for query in queries():
        # In PromQL, a metric name precedes the braces. Label names appear inside the braces, and after `by`, `on` and
        # `without`.
        selected = re.findall(r"(\w+)\{([^}]*)\}", query)
        assert selected, query
        there = {"job", "instance"}.union(*(labels.get(name, ()) for name, _ in selected))
        asked = {label for _, matchers in selected for label in re.findall(r"(\w+)(?:=|!=)", matchers)}
        asked.update(label for group in re.findall(r"\bby \(([^)]*)\)", query) for label in group.split(", "))
        assert ({name for name, _ in selected} - known, asked - there) == (set(), set()), query


def test_the_documentation_explains_every_alert() -> None:
    page = (ROOT / "docs/troubleshooting.md").read_text()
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


def gateway_status(url: str, path: str, body: dict[str, object], timeout: str = "30S") -> int:
    request = urllib.request.Request(f"{url}/v3/{path}", json.dumps(body).encode(), {"Grpc-Timeout": timeout})
    try:
        response = urllib.request.urlopen(request, timeout=30)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        response.read()
        return response.status


def calls_fail_fires(url: str, calls: Callable[[], None], folder: Path) -> bool:
    """Return whether KvserverCallsFail fires if the counters grow every minute as they do during ``calls``."""

    def scrape() -> dict[str, float]:
        with urllib.request.urlopen(f"{url}/metrics", timeout=30) as response:
            found = re.findall(r"^grpc_server_handled_total{(.*)} (\S+)$", response.read().decode(), re.MULTILINE)
        return {labels: float(value) for labels, value in found}

    before = scrape()
    calls()
    growth = {labels: value - before.get(labels, 0) for labels, value in scrape().items()}
    assert any(growth.values())
    series = [
        {"series": f'grpc_server_handled_total{{job="kvserver",instance="m1",{labels}}}', "values": f"0+{step:g}x20"}
        for labels, step in growth.items()
    ]
    silence = {"eval_time": "20m", "alertname": "KvserverCallsFail", "exp_alerts": []}
    scenario = {"interval": "1m", "input_series": series, "alert_rule_test": [silence]}
    path = folder / "scenario.yaml"
    path.write_text(yaml.safe_dump({"rule_files": [str(MONITORING / "alerts.yaml")], "tests": [scenario]}))
    done = subprocess.run(["promtool", "test", "rules", path], capture_output=True, text=True, check=False)
    fires = "of the calls to m1 fail" in done.stdout + done.stderr
    assert done.returncode == int(fires), done.stdout + done.stderr
    return fires


@pytest.mark.release
@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool, a part of Prometheus, is not installed")
def test_failure_alert_fires_for_failing_gateway_calls_but_not_for_waits_with_a_deadline(tmp_path: Path) -> None:
    with NodeProcess(args=["--quota-backend-bytes=1000000"]) as node:
        url = node.client_url

        def wait_until_deadlines() -> None:
            assert gateway_status(url, "lock/lock", {"name": "bA=="}) == 200
            assert gateway_status(url, "lease/grant", {"ID": 1, "TTL": 60}) == 200
            assert gateway_status(url, "lock/lock", {"name": "bA==", "lease": 1}, "100m") == 504
            gateway_status(url, "watch", {"create_request": {"key": "YQ=="}}, "100m")

        def put_too_much() -> None:
            assert gateway_status(url, "kv/put", {"key": "YQ==", "value": "YWFh" * 400_000}) == 429

        assert not calls_fail_fires(url, wait_until_deadlines, tmp_path)
        assert calls_fail_fires(url, put_too_much, tmp_path)
