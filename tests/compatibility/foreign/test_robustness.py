"""The parts of the robustness campaign that could make a bad run look good. The campaign itself is not run here."""

from __future__ import annotations

import base64
import json
from pathlib import Path

import pytest

from kvserver.node.core import log_records
from kvserver.proto.rpc_pb2 import PutRequest
from kvserver.raft import Entry
from recipes.sync import Client
from tests.compatibility.foreign.build import require
from tests.compatibility.foreign.robustness.campaign import RobustnessCampaign, results_in
from tests.compatibility.foreign.robustness.persisted import describe, history_of
from tests.compatibility.foreign.robustness.results import CHECKS, RunResult
from tests.support.processes import NodeProcess

pytestmark = pytest.mark.slow

PASSED = dict.fromkeys(CHECKS, "Success")


def entry(term: int, index: int, data: bytes) -> tuple[int, bytes]:
    return log_records.ENTRIES, log_records.encode_entries([Entry(term, index, 0, data)])[0]


def installed(term: int, index: int) -> tuple[int, bytes]:
    return log_records.SNAPSHOT_INSTALLED, log_records.encode_marker(index, term)


def test_raft_log_merge_for_robustness_tests_omits_a_deposed_leaders_uncommitted_entries() -> None:
    removed = [entry(1, 1, b"a"), entry(2, 2, b"b")]
    deposed = [entry(1, 1, b"a"), entry(3, 2, b"lost"), entry(3, 3, b"lost"), entry(3, 4, b"lost")]
    joined = [installed(2, 2), entry(4, 3, b"c")]
    assert [one.data for one in history_of([removed, deposed, joined])] == [b"a", b"b", b"c"]


def test_raft_log_merge_for_robustness_tests_rejects_logs_that_diverge_or_have_a_gap() -> None:
    with pytest.raises(ValueError, match="differ at index 1"):
        history_of([[entry(1, 1, b"a")], [entry(1, 1, b"b")]])
    with pytest.raises(ValueError, match="no log has index 2"):
        history_of([[entry(1, 1, b"a")], [installed(1, 2), entry(1, 3, b"c")]])


@pytest.mark.processes
def test_robustness_test_runner_reads_client_requests_from_a_killed_members_wal() -> None:
    with NodeProcess() as node:
        with Client(node.endpoint) as kv:
            kv.put("a", "1")
            kv.delete("a")
        node.kill()
        put, delete = describe([str(node.data_dir)])["requests"]
    assert (put["field"], delete["field"]) == ("put", "delete_range")
    assert PutRequest.FromString(base64.b64decode(put["message"])) == PutRequest(key=b"a", value=b"1")


@pytest.mark.parametrize(
    ("result", "verdict"),
    [
        (RunResult(0, checks=PASSED), "clean"),
        (RunResult(0, checks=PASSED, slow=True), "slow"),
        (RunResult(0, checks=PASSED | {"watch": "Failure: broke Ordered"}, slow=True), "violation"),
        (RunResult(0, checks=PASSED | {"linearization": "Timeout"}), "undecided"),
        (RunResult(0, checks=PASSED | {"watch": ""}), "undecided"),
        (RunResult(0, checks=PASSED, error="member 1 ended by itself", slow=True), "broken"),
    ],
)
def test_robustness_test_run_is_reported_clean_only_if_every_check_passed(result: RunResult, verdict: str) -> None:
    assert result.verdict == verdict


def test_robustness_test_runner_resumes_after_earlier_runs_and_keeps_only_failed_run_folders(tmp_path: Path) -> None:
    program, folder = tmp_path / "run", tmp_path / "campaign"
    program.write_text(
        '#!/bin/sh\n[ "$4" = -number=1 ] && exit 2\n'
        f"echo '{json.dumps({'checks': PASSED})}' > \"${{3#-folder=}}/result.json\"\n"
    )
    program.chmod(0o755)
    assert [result.number for result in RobustnessCampaign(folder, str(program)).run(2, jobs=1)] == [0, 1, 2]
    again = RobustnessCampaign(folder, str(program))
    assert {result.number for result in again.run(4, jobs=3)} == {3, 4}
    assert [result.verdict for result in results_in(folder)] == ["clean", "broken", "clean", "clean", "clean"]
    assert [path.name for path in folder.glob("run-*")] == ["run-1"]
    assert not again.catches("local-reads")


def test_prerequisite_check_reports_every_missing_program_with_its_download_url(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SystemExit, match=r"`go`.*https://go.dev.*\n.*`micromamba`.*https://"):
        require("go", "micromamba")
