"""``check``: what passes, what fails, and that nothing is left."""

from __future__ import annotations

import io
import re
from collections import Counter
from collections.abc import Iterator

import pytest

from recipes.ctl.cli import main
from recipes.ctl.etcdctl import check
from recipes.ctl.etcdctl.check import Load, Report, judge
from tests.support.processes import NodeProcess

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def endpoint() -> Iterator[str]:
    with NodeProcess() as node:
        yield node.endpoint


def kvctl(endpoint: str, *arguments: str) -> tuple[int, str, str]:
    out, err = io.BytesIO(), io.BytesIO()
    code = main([f"--endpoints={endpoint}", *arguments], io.BytesIO(), out, err, {})
    return code, out.getvalue().decode(), err.getvalue().decode()


def count(endpoint: str) -> int:
    text = kvctl(endpoint, "get", "/", "--prefix", "--count-only", "-w", "fields")[1]
    found = re.search(r'"Count" : (\d+)', text)
    assert found is not None
    return int(found[1])


def test_kvctl_check_perf_stays_within_its_write_rate_and_deletes_its_keys(
    endpoint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(check, "PERF_SECONDS", 0.5)
    code, out, err = kvctl(endpoint, "check", "perf", "--auto-compact", "--auto-defrag")
    assert err == ""
    found = re.search(r"Throughput (?:is|too low:) (\d+) writes/s", out)
    assert found is not None
    assert 0 < int(found[1]) <= 160
    assert "Compacted with revision" in out
    assert f'Defragmented "{endpoint}"' in out
    assert out.splitlines()[-1] == ("PASS" if code == 0 else "FAIL")
    assert count(endpoint) == 0


def test_kvctl_check_skips_an_invalid_endpoint_when_it_defragments(
    endpoint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(check, "PERF_SECONDS", 0.1)
    _, out, err = kvctl(f"127.0.0.1:port,{endpoint}", "check", "perf", "--auto-defrag")
    assert "is invalid" in err
    assert f'Defragmented "{endpoint}"' in out


def test_kvctl_check_datascale_reports_memory_use_and_deletes_its_keys(
    endpoint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(check.DATASCALE, "s", Load(500, 50))
    code, out, _ = kvctl(endpoint, "check", "datascale")
    assert code == 0
    assert re.search(r"(?m)^PASS: Approximate system memory used : -?\d+\.\d\d MB\.$", out)
    assert count(endpoint) == 0


def test_kvctl_check_perf_refuses_a_key_prefix_that_already_has_keys(endpoint: str) -> None:
    kvctl(endpoint, "put", "/mine/1", "x")
    code, _, err = kvctl(endpoint, "check", "perf", "--prefix=/mine/")
    assert code == 3
    assert 'prefix "/mine/" is in use: choose another --prefix' in err
    assert kvctl(endpoint, "del", "/mine/1")[1] == "1\n"


@pytest.mark.parametrize(
    ("report", "line"),
    [
        (Report(1.0, [0.01] * 100), ""),
        (Report(1.0, [0.01] * 90), "FAIL: Throughput too low: 91 writes/s"),
        (Report(1.0, [*[0.01] * 100, 0.6]), "Slowest request took too long: 0.600000s"),
        (Report(1.0, [*[0.0] * 50, *[0.3] * 50]), "Stddev too high: 0.150000s"),
        (Report(1.0, [0.01] * 100, Counter({"etcdserver: no leader": 3})), "FAIL: ERROR(etcdserver: no leader) -> 3"),
    ],
)
def test_kvctl_check_perf_prints_why_the_performance_check_failed(report: Report, line: str) -> None:
    lines: list[str] = []
    assert judge(report, 100, lines.append) == (not line)
    assert not line or line in lines


def test_kvctl_hashkv_warns_when_two_servers_have_different_hashes_at_the_same_revision() -> None:
    with NodeProcess() as one, NodeProcess() as other:
        both = f"{one.endpoint},{other.endpoint}"
        kvctl(one.endpoint, "put", "a", "1")
        kvctl(other.endpoint, "put", "a", "1")
        assert kvctl(both, "endpoint", "hashkv")[2] == ""
        kvctl(one.endpoint, "put", "a", "2")
        assert kvctl(both, "endpoint", "hashkv")[2] == ""
        kvctl(other.endpoint, "put", "a", "3")
        code, _, errors = kvctl(both, "endpoint", "hashkv")
    assert (code, errors) == (
        0,
        f"{other.endpoint} and {one.endpoint} differ at revision 3: one of them is corrupt\n",
    )
