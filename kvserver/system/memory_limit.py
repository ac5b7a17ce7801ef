"""The memory that this process may use: the lowest of its cgroup limit, its resource limits and physical memory."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from kvserver.limits import MEMORY_BASE_BYTES

_ROUNDING_BYTES = 8 << 20
"""The free address space varies slightly between starts; rounding keeps the budget stable."""


class MemoryLimit(NamedTuple):
    """A limit in bytes (0 if unknown) and its source."""

    size_bytes: int
    source: str


def detect(root: Path = Path("/")) -> MemoryLimit:
    """Return the lowest limit that applies to this process.

    Args:
        root: where ``proc`` and ``sys`` are mounted.
    """
    found = [*_physical(), *_cgroups(root), *_resource_limits(root)]
    return min(found, default=MemoryLimit(0, "no known limit"))


def _physical() -> Iterator[MemoryLimit]:
    if sys.platform != "win32":
        yield MemoryLimit(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), "physical memory")


def _cgroups(root: Path) -> Iterator[MemoryLimit]:
    """Yield the limits of this process's cgroup and its ancestors, for cgroup v1 and v2.

    In a container the mount point is the container's own cgroup, and the longer paths do not exist.
    """
    for line in _read(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers:
            mount, names = root / "sys/fs/cgroup", ["memory.max", "memory.high"]
        elif "memory" in controllers.split(","):
            mount, names = root / "sys/fs/cgroup/memory", ["memory.limit_in_bytes"]
        else:
            continue
        group = PurePosixPath(path.lstrip("/"))
        for directory in (group, *group.parents):
            for name in names:
                text = _read(mount / directory / name).strip()
                if text.isdecimal():
                    yield MemoryLimit(int(text), "the cgroup limit")


def _resource_limits(root: Path) -> Iterator[MemoryLimit]:
    """Yield the headroom under ``ulimit -v`` and ``ulimit -d``, which count mappings that are mostly not resident."""
    if sys.platform == "win32":
        return
    import resource

    status = dict(line.split(":", 1) for line in _read(root / "proc/self/status").splitlines() if ":" in line)
    for name, field in (("RLIMIT_AS", "VmSize"), ("RLIMIT_DATA", "VmData")):
        limit, _ = resource.getrlimit(getattr(resource, name))
        if limit != resource.RLIM_INFINITY:
            mapped = 1024 * int(status[field].split()[0]) if field in status else MEMORY_BASE_BYTES
            left = max(0, limit - mapped)
            yield MemoryLimit(MEMORY_BASE_BYTES + left - left % _ROUNDING_BYTES, name)


def _read(path: Path) -> str:
    """Return a file's text, or an empty string if it is missing or unreadable."""
    try:
        return path.read_text(errors="surrogateescape")
    except OSError:
        return ""
