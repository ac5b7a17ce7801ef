"""``version``: prints the compatible etcdctl and API versions, which tools parse, then kvctl's own."""

from __future__ import annotations

from kvserver.version import KVSERVER_VERSION
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.usage import ETCDCTL_VERSION


def run(invocation: Invocation) -> None:
    """Print the versions."""
    invocation.line(f"etcdctl version: {ETCDCTL_VERSION}")
    invocation.line(f"API version: {ETCDCTL_VERSION.rpartition('.')[0]}")
    invocation.line(f"kvctl version: {KVSERVER_VERSION}")
