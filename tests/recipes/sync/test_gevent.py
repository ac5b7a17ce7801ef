"""The blocking recipes under gevent's monkey-patching, which needs a process of its own."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from recipes.sync import Client, Lock
from recipes.testing import EmbeddedNode
from tests.support.platforms import needs_fork

pytestmark = [pytest.mark.processes, needs_fork]


@pytest.mark.parametrize("patch", ["first", "last"])
def test_recipes_work_on_greenlets(node: EmbeddedNode, namespace: str, patch: str) -> None:
    pytest.importorskip("gevent")
    program = [sys.executable, "-W", "ignore:Monkey-patching ssl", Path(__file__).with_name("gevent_program.py")]
    done = subprocess.run([*program, node.endpoint, namespace, patch], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    with Client(node.endpoint, namespace=namespace, timeout=30) as kv, Lock(kv, "held at exit", timeout=30):
        pass


PATCHED_TOO_LATE = """
import sys
from gevent import monkey
from recipes.sync import Client, Lock

kv = Client(sys.argv[1], namespace=sys.argv[2], timeout=30)
kv.get("a")
monkey.patch_all()
Lock(kv, "a").acquire()
"""


def test_patching_after_the_first_call_is_reported(node: EmbeddedNode, namespace: str) -> None:
    pytest.importorskip("gevent")
    program = [sys.executable, "-c", PATCHED_TOO_LATE, node.endpoint, namespace]
    done = subprocess.run(program, capture_output=True, text=True, timeout=100)
    assert done.stderr.count("gevent patched this process after a client had started") == 1, done.stderr
