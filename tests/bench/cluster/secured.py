"""A cluster of either server with mutual TLS on all its connections, and a user with a narrow role."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import grpc

from kvserver.errors import PermissionDeniedError
from recipes import Tls, sync
from recipes.errors import ClientError
from recipes.service.recipe_use import RecipeUse
from tests.bench import users
from tests.bench.load import LoadError
from tests.bench.servers import BenchCluster
from tests.support.certificates import TestAuthority
from tests.support.channels import is_reached
from tests.support.processes import START_SECONDS_MAX, ProcessFailedError, free_port

USER = "loader"


class SecuredBenchCluster(BenchCluster):
    """Both servers get the same flags. A client's certificate names its user.

    HTTP has a port of its own, because etcd serves gRPC over TLS much more slowly on a port that both share.

    Raises:
        LoadError: the server does not enforce the user's role.
    """

    def __init__(self, kind: str, directory: Path, size: int) -> None:
        directory.mkdir(parents=True)
        self._ca = TestAuthority(directory)
        self._root = self._ca.client("root")
        user = self._ca.client(USER)
        self._user = Tls(self._ca.file, user.cert, user.key)
        super().__init__(kind, directory, size)
        try:
            self._enable_authentication()
        except BaseException:
            self.close()
            raise

    def admit(self, uses: Iterable[RecipeUse]) -> Tls:
        """Add permissions to the user's role, and return the user's TLS settings."""
        with self._root_client() as root:
            users.grant(root, USER, uses)
        return self._user

    def _launch(self) -> None:
        pair = self._ca.server()
        members = self._cluster.members.values()
        for member in members:
            member.peer_url = member.peer_url.replace("http://", "https://")
            member.initial = [flag.replace("http://", "https://") for flag in member.initial]
            member.context = self._ca.context(self._root)
            member.args.append(f"--listen-client-http-urls=https://127.0.0.1:{free_port()}")
            for side in ("", "peer-"):
                member.args += pair.flags(side)
                member.args += [f"--{side}trusted-ca-file={self._ca.file}", f"--{side}client-cert-auth"]
            member.start(wait=False)
        for member in members:
            self._turn_to(member)
            with self.channel:
                if not is_reached(self.channel, START_SECONDS_MAX):
                    raise ProcessFailedError(f"not reached after {START_SECONDS_MAX} s\n{member.log_tail()}")

    def _open_channel(self) -> grpc.Channel:
        files = (self._ca.file, self._root.key, self._root.cert)
        return grpc.secure_channel(self.endpoint, grpc.ssl_channel_credentials(*(file.read_bytes() for file in files)))

    def _root_client(self) -> sync.Client:
        return sync.Client(self.url, tls=Tls(self._ca.file, self._root.cert, self._root.key))

    def _enable_authentication(self) -> None:
        with self._root_client() as root:
            for name in ("root", USER):
                root.auth.add_role(name)
                root.auth.add_user(name, None)
                root.auth.grant_role(name, name)
            root.auth.enable()
        with sync.Client(self.url, tls=self._user) as client:
            try:
                client.put("forbidden", "")
            except ClientError as error:
                if not error.message.startswith(PermissionDeniedError.message):
                    raise
                return
        raise LoadError(f"{self.kind} let a user write a key outside its role")
