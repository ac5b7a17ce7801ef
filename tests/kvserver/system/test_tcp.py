"""TCP keep-alives, on every kind of connection."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from pathlib import Path

import pytest

from kvserver.system.tcp import KEEPALIVE_SECONDS, configure_tcp
from recipes import sync
from recipes.client.transport.direct_connection import BUSY_CALLS
from recipes.ctl.console.options import Options
from recipes.ctl.console.server import Console
from recipes.ctl.core import transport
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from recipes.testing import EmbeddedCluster, EmbeddedNode
from tests.support.waiting import eventually, until

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="reads the sockets' timers from /proc")


def probes_soon(port: int) -> list[bool]:
    """Return, for each end of each connection to a port, whether a keep-alive is due within the interval."""
    ends = []
    for row in Path("/proc/net/tcp").read_text().splitlines()[1:]:
        fields = row.split()
        ports = [int(address.rpartition(":")[2], 16) for address in fields[1:3]]
        is_established = fields[3] == "01"
        if is_established and port in ports:
            timer, _, ticks = fields[5].partition(":")
            ends.append(timer == "02" and int(ticks, 16) <= KEEPALIVE_SECONDS * os.sysconf("SC_CLK_TCK"))
    return ends


def all_probe_soon(port: int, connections: int) -> bool:
    ends = probes_soon(port)
    return len(ends) >= 2 * connections and all(ends)


def test_configure_tcp_enables_keepalive_and_nodelay() -> None:
    with socket.socket() as sock:
        configure_tcp(sock)
        idle = socket.TCP_KEEPALIVE if sys.platform == "darwin" else socket.TCP_KEEPIDLE
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        assert sock.getsockopt(socket.IPPROTO_TCP, idle) == KEEPALIVE_SECONDS


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no Unix sockets")
def test_configure_tcp_leaves_a_unix_socket_unchanged() -> None:
    with socket.socket(socket.AF_UNIX) as sock:
        configure_tcp(sock)
        assert not sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


@linux_only
def test_both_ends_of_every_client_connection_send_keepalives() -> None:
    with EmbeddedNode() as node, sync.Client(node.endpoint, timeout=60) as kv:
        port = int(node.endpoint.rpartition(":")[2])

        def has_direct_connection() -> bool:
            for _ in range(BUSY_CALLS):
                kv.get("key")
            return len(probes_soon(port)) >= 4

        until(has_direct_connection)
        of_kvctl = transport.SocketConnection(transport.Target(node.endpoint, False), None, 60, 1024)
        try:
            until(lambda: all_probe_soon(port, 3))
        finally:
            of_kvctl.close()


@linux_only
@pytest.mark.slow
def test_tls_and_peer_connections_send_keepalives() -> None:
    with EmbeddedCluster(2, tls=True) as cluster, sync.Client(cluster.endpoints, tls=cluster.tls, timeout=60) as kv:
        kv.put("key", "value")
        # Check only the dialling end of each peer connection, because the other end belongs to the cluster's fault
        # proxy.
        for member in kv.cluster.members():
            port = int(member.peer_urls[0].rpartition(":")[2])
            until(lambda port=port: True in probes_soon(port))
        assert kv.connected_to is not None
        until(lambda: all_probe_soon(kv.connected_to.port, 1))


@linux_only
@pytest.mark.asyncio
async def test_the_console_sends_keepalives_to_browsers() -> None:
    with EmbeddedNode() as node:
        async with Console(ClusterAccess((node.endpoint,), timeout=60), Options(port=0)) as console:
            _, browser = await asyncio.open_connection("127.0.0.1", console.port)
            try:
                await eventually(lambda: sorted(probes_soon(console.port)) == [False, True])
            finally:
                browser.close()
                await browser.wait_closed()
