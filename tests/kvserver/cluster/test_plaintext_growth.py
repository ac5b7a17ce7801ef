"""Adding ``--join`` to a server without TLS opens its client port to the network only on request."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from kvserver.cluster.bootstrap.addresses import member_config
from kvserver.cluster.bootstrap.cluster_dir import MachineRecord
from kvserver.config import Config
from kvserver.errors import ConfigError


def client_urls(directory: Path, former_host: str, host: str, *flags: str) -> tuple[str, ...]:
    """Return where a member without TLS listens for clients if it restarts with ``--join``."""
    record = MachineRecord(name="one", peer_urls=(f"http://{former_host}:2380",), has_plain_clients=True)
    joining = [f"--join={host}", "--token-file=token", f"--initial-advertise-peer-urls=http://{host}:2380", *flags]
    return member_config(Config.load(joining, {}), Mock(record=record, path=directory)).listen_client_urls


def test_local_server_needs_listen_client_urls_to_serve_the_network(tmp_path: Path) -> None:
    advice = "--listen-client-urls=http://10.0.0.1:2379"
    with pytest.raises(ConfigError, match=f"has no TLS.* {advice}$"):
        client_urls(tmp_path, "localhost", "10.0.0.1")
    assert client_urls(tmp_path, "localhost", "10.0.0.1", advice) == ("http://10.0.0.1:2379",)


@pytest.mark.parametrize("host", ["127.0.0.1", "10.0.0.1"])
def test_member_that_keeps_its_address_needs_no_flag(tmp_path: Path, host: str) -> None:
    assert client_urls(tmp_path, host, host) == (f"http://{host}:2379",)
