"""A server of each kind whose users have a client certificate instead of a password, as the manual deploys it."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Iterable, Iterator
from itertools import count

import pytest

from recipes import Client, Service, sync
from recipes.ctl.cli import main
from recipes.ctl.inventory.service_grants import grants_for
from recipes.service.internals import recipe_uses
from recipes.service.recipe_use import RecipeUse
from tests.support.certificates import Pair, TestAuthority
from tests.support.etcd import GenuineEtcd
from tests.support.processes import NodeProcess
from tests.support.waiting import SECONDS_MAX

_numbers = count(1)


class Account:
    """A client certificate, and the namespace in which a test uses it.

    Attributes:
        name: The name of the certificate's user and of that user's role.
        env: The variables with which ``Service``, ``Client.from_env`` and ``kvctl`` connect.
    """

    def __init__(self, name: str, url: str, authority: TestAuthority, certificate: Pair, namespace: str) -> None:
        self.name = name
        self.namespace = namespace
        self.env = {
            "KVCTL_ENDPOINTS": url,
            "KVCTL_CACERT": str(authority.file),
            "KVCTL_CERT": str(certificate.cert),
            "KVCTL_KEY": str(certificate.key),
            "KVCTL_COMMAND_TIMEOUT": f"{SECONDS_MAX}s",
            "KVCTL_DIAL_TIMEOUT": f"{SECONDS_MAX}s",
        }

    def client(self) -> Client:
        """Return a new client in the namespace."""
        return Client.from_env(self.env, namespace=self.namespace)

    def service(self, name: str) -> Service:
        """Return a new service in the namespace. Its lease outlasts the test, unless it is revoked."""
        svc = Service(name, namespace=self.namespace, ttl=600)
        svc._connection.override(self.client()._core.config)
        return svc

    async def kvctl(self, *words: str, code: int = 0) -> str:
        """Run a command, and return its output and its errors."""
        printed = io.BytesIO()
        found = await asyncio.to_thread(main, words, io.BytesIO(), printed, printed, self.env)
        assert found == code, printed.getvalue()
        return printed.getvalue().decode()


class CertificateCluster:
    """One test's share of a server: a namespace, and users that no other test has."""

    def __init__(self, url: str, authority: TestAuthority) -> None:
        self._url = url
        self._authority = authority
        self._number = next(_numbers)
        self.namespace = f"team{self._number}/"
        self.root = self._account("root", authority.client("root"))

    def _account(self, name: str, certificate: Pair) -> Account:
        return Account(name, self._url, self._authority, certificate, self.namespace)

    def issue(self, name: str) -> Account:
        """Issue a certificate, without creating its user."""
        unique = f"{name}{self._number}"
        return self._account(unique, self._authority.client(unique))

    def issue_without_user(self) -> Account:
        """Issue a certificate that has no common name, as ``kvserver cert client --no-user`` does."""
        issued = self._authority.authority.issue("gateway", (), is_server=False, days=1, names_user=False)
        return self._account("", self._authority.write("gateway", issued))

    async def add_user(self, name: str, password: str | None = None) -> Account:
        """Create a user with a certificate and an empty role."""
        account = self.issue(name)
        async with self.root.client() as root:
            await root.auth.add_role(account.name)
            await root.auth.add_user(account.name, password)
            await root.auth.grant_role(account.name, account.name)
        return account

    async def grant(self, account: Account, uses: Iterable[RecipeUse]) -> None:
        """Grant what ``grant-service`` grants for these uses."""
        async with Client.from_env(self.root.env) as root:
            for one, _ in grants_for(uses, self.namespace.encode()):
                await root.auth.grant_permission(account.name, one.access, one.key, range_end=one.range_end or None)

    async def grant_service(self, account: Account, svc: Service, *further: RecipeUse) -> None:
        """Grant what a service declares. ``further`` stands for the flags of ``grant-service``."""
        await self.grant(account, [*recipe_uses(svc), *further])


@pytest.fixture(scope="module", params=["etcd", "kvserver"])
def certificate_server(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[str, TestAuthority]]:
    """The URL of a server with authentication, and the CA of its users."""
    authority = TestAuthority(tmp_path_factory.mktemp("certificates"))
    flags = [*authority.server().flags(), f"--trusted-ca-file={authority.file}", "--client-cert-auth"]
    server = (GenuineEtcd if request.param == "etcd" else NodeProcess)(args=[*flags, "--bcrypt-cost=4"])
    server.context = authority.context(authority.client("probe"))
    with server:
        with sync.Client.from_env(CertificateCluster(server.client_url, authority).root.env) as root:
            root.auth.add_user("root", None)
            root.auth.grant_role("root", "root")
            root.auth.enable()
        yield server.client_url, authority


@pytest.fixture
def secured(certificate_server: tuple[str, TestAuthority]) -> CertificateCluster:
    return CertificateCluster(*certificate_server)
