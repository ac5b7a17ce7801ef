"""The memory budget follows the lowest limit of the machine."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from kvserver.config import Config
from kvserver.errors import ConfigError
from kvserver.limits import MEMORY_BASE_BYTES
from kvserver.system.memory_limit import detect

MIB = 1024 * 1024

linux = pytest.mark.skipif(sys.platform != "linux", reason="cgroups and /proc")


@linux
@pytest.mark.parametrize(
    ("membership", "files", "limit"),
    [
        ("0::/", {"memory.max": 200 * MIB}, 200 * MIB),
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.max": 300 * MIB}, 300 * MIB),
        ("0::/a", {"a/memory.max": 300 * MIB, "a/memory.high": 250 * MIB}, 250 * MIB),
        ("4:cpu:/x\n3:memory:/docker/1", {"memory/memory.limit_in_bytes": 100 * MIB}, 100 * MIB),
        ("3:memory:/a:b", {"memory/a:b/memory.limit_in_bytes": 100 * MIB}, 100 * MIB),
        ("3:memory:/", {"memory/memory.limit_in_bytes": 9223372036854771712}, None),
        ("0::/a", {"a/memory.max": "max", "b/memory.max": 100 * MIB}, None),
    ],
)
def test_memory_limit_detection_uses_the_lowest_cgroup_limit(
    tmp_path: Path, membership: str, files: dict, limit: int | None
) -> None:
    named = {"proc/self/cgroup": membership} | {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in named.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    found = detect(tmp_path)
    assert found == (limit, "the cgroup limit") if limit else found.source == "physical memory"


@linux
@pytest.mark.parametrize("name", ["RLIMIT_AS", "RLIMIT_DATA"])
def test_memory_limit_detection_uses_the_unused_part_of_an_rlimit(name: str) -> None:
    program = (
        "import mmap, resource; from kvserver.system.memory_limit import detect\n"
        f"resource.setrlimit(resource.{name}, (1000 << 20, 1000 << 20))\n"
        "taken = mmap.mmap(-1, 700 << 20, flags=mmap.MAP_PRIVATE); print(*detect())"
    )
    size, source = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert source == name
    assert 100 * MIB < int(size) - MEMORY_BASE_BYTES <= 300 * MIB


def test_memory_budget_below_the_interpreters_footprint_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"--memory-budget-bytes=1000000 is too small.*--quota-backend-bytes"):
        Config(memory_budget_bytes=1_000_000)


@pytest.mark.parametrize(
    ("argv", "environment", "compacts"),
    [
        ([], {}, True),
        (["--auto-compaction-retention=72h"], {}, True),
        (["--auto-compaction-mode=revision"], {}, True),
        (["--auto-compaction-retention=0"], {}, False),
        ([], {"ETCD_AUTO_COMPACTION_RETENTION": "0s"}, False),
        (["--space-policy=etcd"], {}, False),
    ],
)
def test_compaction_near_the_quota_is_disabled_only_by_zero_retention_or_the_etcd_space_policy(
    argv: list[str], environment: dict[str, str], compacts: bool
) -> None:
    assert Config.load(argv, environment).compacts_under_pressure == compacts
