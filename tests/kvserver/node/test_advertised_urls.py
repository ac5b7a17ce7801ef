"""Members that omit --initial-advertise-peer-urls, as in Compose files for etcd."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from kvserver.config import Config
from kvserver.config.options import DEFAULT_PEER_URL
from kvserver.errors import ConfigError
from kvserver.node.start import advertised_urls
from kvserver.node.start.advertised_urls import with_resolved_entry
from kvserver.node.start.assembly import assemble
from kvserver.server import Server
from tests.kvserver.system.slow_dns import SHORT, SlowDns, dns  # noqa: F401 (a fixture)
from tests.support.member import Member
from tests.support.platforms import not_on_windows
from tests.support.processes import free_port
from tests.support.simfs import SimFileSystem
from tests.support.waiting import SECONDS_MAX

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]
needs_selector_loop = not_on_windows("has no add_reader on its default event loop, and the server's listener needs it")

FOREIGN_ADDRESS = "192.0.2.1"
"""It is reserved for documentation, and no test connects to it."""

FLAGS = Config(
    name="b",
    data_dir="/data",
    listen_peer_urls=("http://0.0.0.0:7000",),
    initial_cluster=f"a={DEFAULT_PEER_URL},b=http://b.test:7000,c=http://c.test:7000",
)
"""The flags of the tests that open no port."""


@pytest.fixture(autouse=True)
def names(dns: SlowDns) -> SlowDns:  # noqa: F811
    """Resolve all test names to this machine."""
    dns.is_slow = False
    return dns


def compose(directory: Path, size: int) -> list[Config]:
    ports = {f"etcd{number}": free_port() for number in range(size)}
    return [
        Config(
            name=name,
            data_dir=str(directory / name),
            listen_client_urls=("http://127.0.0.1:0",),
            listen_peer_urls=(f"http://0.0.0.0:{port}",),
            initial_cluster=",".join(f"{name}=http://{name}.test:{port}" for name, port in ports.items()),
            heartbeat_interval=20,
            election_timeout=200,
        )
        for name, port in ports.items()
    ]


@asynccontextmanager
async def running(configs: list[Config]) -> AsyncIterator[list[Server]]:
    servers = [Server(config) for config in configs]
    try:
        async with asyncio.timeout(SECONDS_MAX), asyncio.TaskGroup() as starts:
            for server in servers:
                starts.create_task(server.start())
        yield servers
    finally:
        await asyncio.gather(*(server.stop() for server in servers))


@needs_selector_loop
async def test_cluster_starts_and_restarts_with_the_listed_urls(tmp_path: Path) -> None:
    configs = compose(tmp_path, 3)
    for state in ("new", "existing"):
        async with running([replace(config, initial_cluster_state=state) for config in configs]) as servers:
            listed = {member.name: member.peer_urls for member in servers[0].engine.machine.membership.members()}
            advertised = {server.config.name: server.config.initial_advertise_peer_urls for server in servers}
            assert listed == advertised == configs[0].initial_members


@needs_selector_loop
@pytest.mark.parametrize("hangs", [False, True])
async def test_member_restarts_while_dns_is_down(tmp_path: Path, names: SlowDns, hangs: bool, monkeypatch) -> None:
    monkeypatch.setattr(advertised_urls, "RESTART_LOOKUP_SECONDS", SHORT)
    (config,) = compose(tmp_path, 1)
    async with Server(config):
        names.address = None
        names.is_slow = hangs
    async with Server(config) as server:
        assert server.config.initial_advertise_peer_urls == config.initial_members["etcd0"]


async def bootstrap(config: Config = FLAGS) -> SimFileSystem:
    """Start a member for the first time, and return its disk."""
    member = Member(SimFileSystem(), await with_resolved_entry(config, is_restart=False))
    member.settle()
    return SimFileSystem(member.fs.disk.after([]))


async def restart(fs: SimFileSystem, config: Config) -> tuple[str, ...]:
    """Return the URLs that a member advertises after a restart."""
    return assemble(await with_resolved_entry(config, is_restart=True), fs, Random(0)).peer_urls


@pytest.mark.parametrize("address", [FOREIGN_ADDRESS, None])
async def test_first_start_rejects_a_foreign_or_unknown_name(names: SlowDns, address: str | None) -> None:
    names.address = address
    with pytest.raises(ConfigError, match="missing from --initial-advertise-peer-urls"):
        await bootstrap()


@pytest.mark.parametrize(
    "changes",
    [
        {"listen_peer_urls": ("http://0.0.0.0:7001",)},
        {"listen_peer_urls": ("http://127.0.0.1:7000",)},
        {"initial_cluster": "b=https://b.test:7000"},
        {"initial_cluster": "b=http://b.test:7000,b=http://b.test:7001"},
        {"initial_cluster": "b=http://b.test:0", "listen_peer_urls": ("http://0.0.0.0:0",)},
        {"initial_advertise_peer_urls": ("http://other.test:7000",)},
        {"initial_cluster_state": "existing"},
        {"name": "unlisted"},
    ],
    ids=str,
)
async def test_entry_is_not_used_with_other_flags(changes: dict[str, object]) -> None:
    config = replace(FLAGS, **changes)
    assert await with_resolved_entry(config, is_restart=False) == config


@pytest.mark.parametrize("address", ["127.0.0.1", None])
@pytest.mark.parametrize("state", ["new", "existing"])
async def test_member_restarts_if_a_peer_has_the_default_url(names: SlowDns, state: str, address: str | None) -> None:
    fs = await bootstrap()
    names.address = address
    assert await restart(fs, replace(FLAGS, initial_cluster_state=state)) == ("http://b.test:7000",)


async def test_restart_rejects_the_data_of_another_member(monkeypatch) -> None:
    monkeypatch.setattr(advertised_urls, "RESTART_LOOKUP_SECONDS", SECONDS_MAX)
    with pytest.raises(ConfigError, match=r"c\.test:7000 belongs to member"):
        await restart(await bootstrap(), replace(FLAGS, name="c"))


async def test_restart_on_own_data_ignores_the_entry_of_another_machine(names: SlowDns) -> None:
    config = replace(FLAGS, initial_cluster="b=http://b.test:7000,c=http://c.test:7000")
    fs = await bootstrap(config)
    names.address = FOREIGN_ADDRESS
    assert await restart(fs, replace(config, name="c")) == (DEFAULT_PEER_URL,)
