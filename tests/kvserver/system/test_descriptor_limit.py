"""The descriptor limit on a macOS that accepts any limit, but enforces ``kern.maxfilesperproc``."""

from __future__ import annotations

import ctypes
from types import SimpleNamespace
from typing import Any

import pytest

from kvserver import cli

resource = pytest.importorskip("resource")


@pytest.mark.parametrize("inherited", [256, 1 << 20, resource.RLIM_INFINITY])
def test_limit_is_set_to_what_macos_enforces(inherited: int, monkeypatch: pytest.MonkeyPatch) -> None:
    def sysctlbyname(name: bytes, value: Any, *others: object) -> None:
        value[0] = {b"kern.maxfilesperproc": 24_576}[name]

    soft_limits = []
    with monkeypatch.context() as patch:
        patch.setattr("sys.platform", "darwin")
        patch.setattr(ctypes, "CDLL", lambda name: SimpleNamespace(sysctlbyname=sysctlbyname))
        patch.setattr(resource, "getrlimit", lambda kind: (inherited, resource.RLIM_INFINITY))
        patch.setattr(resource, "setrlimit", lambda kind, limits: soft_limits.append(limits[0]))
        cli.raise_descriptor_limit()
    assert soft_limits == [24_576]
