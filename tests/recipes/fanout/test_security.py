"""TLS, logins and permissions, from the same environment variables as for a ``Service``."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from recipes import ClientError
from tests.recipes.ctl.inventory.commands import kvctl
from tests.recipes.fanout.sites import Group, Named, Peer, Room, Site
from tests.support.certificates import TestAuthority
from tests.support.etcd import GenuineEtcd
from tests.support.processes import NodeProcess
from tests.tools.pages import ROOT

pytestmark = [pytest.mark.asyncio, pytest.mark.slow, pytest.mark.parametrize("kind", [Group, Named, Room])]

GUIDE = ROOT / "docs/how-to/channels-and-socketio.md"


@pytest.fixture(scope="module", params=["etcd", "kvserver"])
def variables(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Select a server with TLS, where the user ``web`` has the guide's grants, and ``guest`` has none."""
    ca = TestAuthority(tmp_path_factory.mktemp("tls"))
    server_class = GenuineEtcd if request.param == "etcd" else NodeProcess
    server = server_class(args=["--bcrypt-cost=4", *ca.server().flags()])
    server.context = ca.context()
    users = [f"user add {name}:pw" for name in ("root", "web", "guest")]
    grants = re.findall(r"(?m)^kvctl (role grant-[^#\n]+)", GUIDE.read_text())
    with server:
        for command in [*users, "role add web", *grants, "user grant-role web web", "auth enable"]:
            kvctl(server.client_url, f"--cacert={ca.file}", "--dial-timeout=60s", *command.split())
        yield {"KVCTL_ENDPOINTS": server.client_url, "KVCTL_CACERT": str(ca.file), "KVCTL_DIAL_TIMEOUT": "60s"}


@pytest.fixture(autouse=True)
def _environment(variables: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def namespace() -> str:
    return ""


@pytest.mark.only_warnings
async def test_the_documented_grants_suffice(site: Site, kind: type[Peer], monkeypatch: pytest.MonkeyPatch) -> None:
    # The sender reads the environment only at its first use, so it also gets the user that is set below.
    sender = site.peer(kind, None)
    monkeypatch.setenv("KVCTL_USER", "web:pw")
    receiver = await site.receiver(kind, None)
    await sender.send("hello")
    assert await receiver.receive() == ["hello"]


@pytest.mark.parametrize(("user", "cause"), [("web:wrong", "authentication failed"), ("guest:pw", "permission denied")])
async def test_a_rejection_names_its_cause(
    site: Site,
    kind: type[Peer],
    user: str,
    cause: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setenv("KVCTL_USER", user)
    peer = site.peer(kind, None)
    with pytest.raises(ClientError, match=cause):
        await peer.send("hello")
    if kind is Room:
        await peer.join()
        assert re.search(f"cannot read topic socketio: .*{cause}", caplog.text)
    else:
        with pytest.raises(ClientError, match=cause):
            await (peer.receive() if kind is Named else peer.layer.new_channel())
