"""Every connection flag means the same for every command."""

from __future__ import annotations

import io
import socket
import ssl
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trustme

from recipes import Service
from recipes.client.core import Core
from recipes.client.transport.settings import ChannelConfig, SocketFile
from recipes.ctl.cli import main
from recipes.ctl.command_tree import GLOBAL_FLAGS, build
from recipes.ctl.core import transport
from recipes.ctl.core.commands import Command
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from tests.support.processes import NodeProcess, free_port

pytestmark = pytest.mark.slow

OFFLINE = {"version", "completion", "options", "help", "embedded status", "embedded stop"} | {
    f"snapshot {name}" for name in ("get", "status", "restore", "hashkv")
}
"""Commands that never connect to a network address."""

ARGUMENTS = {
    "get|del|undelete|compaction|move-leader|watch|lock|elect|make-mirror|cluster resize|locks release": "1",
    "lease grant|lease revoke|lease timetolive|lease keep-alive|member remove|member promote": "1",
    "user delete|user get|role add|role delete|role get|downgrade validate|downgrade enable": "3.6",
    "topics delete|queue dead|queue retry|queue delete|work delete|cron delete": "a",
    "config get|config status|config history|config promote|config abort": "a",
    "put|user grant-role|user revoke-role|role revoke-permission|config diff|config rollback": "a 1",
    "config unset|topics publish|topics dead|topics retry|topics pause|topics resume|queue push": "a b",
    "member add|member update": "1 --peer-urls=http://127.0.0.1:1",
    "user add": "a:b",
    "user passwd": "a --interactive=false",
    "role grant-permission": "a read b",
    "role grant-recipe": "a lock b",
    "role grant-service": "a application:service",
    "snapshot save|snapshot diff": "backup.db",
    "topics seek": "a b oldest",
    "topics skip|config forget": "a b 7",
    "config set": "a b=1",
    "config publish|config stage": "a settings.json",
    "topics consume": "a --group=b -- PROGRAM",
    "queue work|once run|env": "a -- PROGRAM",
    "run": "a --address=127.0.0.1:1 -- PROGRAM",
    "register": "a --address=127.0.0.1:1",
    "cron run": "crontab",
    "serve|plan": "application:service",
    "template": "settings.json:rendered",
    "console|dns": "--listen=127.0.0.1:0",
}
"""What the commands need to get as far as connecting. The others need nothing."""

EXPECTED: dict[str, dict[str, Any]] = {
    "--endpoints=a:1,unix:///run/kv.sock,https://b:2": {
        "endpoints": [("a:1", False), ("/run/kv.sock", False), ("b:2", True)]
    },
    "--dial-timeout=11s": {"dial_timeout": 11},
    "--keepalive-time=13s --keepalive-timeout=14s": {"keepalive": (13, 14)},
    "--max-request-bytes=15 --max-recv-bytes=16": {"bytes_max": (15, 16)},
    "--auth-jwt-token=secret": {"token": b"secret"},
}

SECURE: dict[str, dict[str, Any]] = {
    "--endpoints=a:1,http://b:2 --insecure-transport=false": {"endpoints": [("a:1", True), ("b:2", False)]},
    "--cacert=ca.pem --cert=client.pem --key=client.pem --insecure-skip-tls-verify=true": {"verifies": False},
    "--user=ada --password=secret": {"user": ("ada", "secret")},
}

OTHER_FLAGS = {
    *("debug", "write-out", "hex"),  # These flags do not affect connections.
    *("command-timeout", "discovery-srv"),  # These flags are tested separately below.
    *("insecure-discovery", "discovery-srv-name"),  # These flags only modify --discovery-srv.
}


def commands(command: Command) -> Iterator[str]:
    name = command.path.partition(" ")[2]
    if command.run and name not in OFFLINE:
        yield name
    for child in command.children:
        yield from commands(child)


COMMANDS = list(commands(build()))


class Connecting(BaseException):
    """Ends a command when it creates a client, and carries that client's settings."""

    def __init__(self, tls: ssl.SSLContext | None, **settings: Any) -> None:
        self.settings = {"verifies": tls is None or tls.verify_mode != ssl.CERT_NONE, **settings}


def _of_blocking_client(_: object, endpoints: list[str], **options: Any) -> None:
    targets = [transport.Target(endpoint, options["tls"] is not None) for endpoint in endpoints]
    credentials = options["credentials"]
    raise Connecting(
        options["tls"],
        endpoints=[(target.authority, target.secure) for target in targets],
        dial_timeout=options["dial_timeout"],
        keepalive=(options["keepalive_seconds"], options["keepalive_timeout_seconds"]),
        bytes_max=(options["request_bytes_max"], options["response_bytes_max"]),
        token=options["token"].encode(),
        user=credentials and (credentials.user, credentials.password),
    )


def _of_library_client(_: object, config: ChannelConfig, *__: object, **___: object) -> None:
    raise Connecting(
        config.tls,
        endpoints=[(str(endpoint), config.tls_for(endpoint) is not None) for endpoint in config.endpoints],
        dial_timeout=config.dial_timeout_seconds,
        keepalive=config.keepalive,
        bytes_max=(config.request_bytes_max, config.response_bytes_max),
        token=config.token,
        user=(config.user, config.password),
        timeout=config.timeout_seconds,
    )


def kvctl(*words: str, environ: dict[str, str] | None = None) -> tuple[int, str]:
    output = io.BytesIO()
    code = main(words, io.BytesIO(b"\n\n\n"), output, output, environ or {})
    return code, output.getvalue().decode()


def command_line(command: str) -> list[str]:
    arguments = next((text for names, text in ARGUMENTS.items() if command in names.split("|")), "")
    return [sys.executable if word == "PROGRAM" else word for word in f"{command} {arguments}".split()]


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("files")
    ca = trustme.CA()
    ca.cert_pem.write_to_path(directory / "ca.pem")
    ca.issue_cert("ada").private_key_and_cert_chain_pem.write_to_path(directory / "client.pem")
    (directory / "settings.json").write_text("{}")
    (directory / "crontab").write_text("# name: job\n* * * * * true\n")
    with NodeProcess() as node:
        assert (
            kvctl(
                f"--endpoints={node.endpoint}",
                "--command-timeout=60s",
                "snapshot",
                "save",
                str(directory / "backup.db"),
            )[0]
            == 0
        )
    return directory


@pytest.fixture
def intercepted(files: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Makes every command end before it connects."""
    service = Service("orders")

    @service.task()
    async def ship() -> None:
        """A service needs a handler to be served."""

    monkeypatch.chdir(files)
    monkeypatch.setattr(transport.Client, "__init__", _of_blocking_client)
    monkeypatch.setattr(Core, "__init__", _of_library_client)
    # Loading the system's CA certificates is slow.
    monkeypatch.setattr(ssl.SSLContext, "load_default_certs", lambda *_: None)
    monkeypatch.setattr("logging.basicConfig", lambda **_: None)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setitem(sys.modules, "application", SimpleNamespace(service=service))
    # The console binds its port before it connects to the store, so give it a free one.
    with socket.create_server(("127.0.0.1", 0)) as listener:
        monkeypatch.setattr("recipes.ctl.console.server.bind_sockets", lambda *_: [listener])
        yield


def test_every_global_kvctl_flag_is_covered_by_the_settings_tests() -> None:
    covered = {word[2:].partition("=")[0] for words in (*EXPECTED, *SECURE) for word in words.split()}
    assert covered | OTHER_FLAGS == {flag.name for flag in GLOBAL_FLAGS}


@pytest.mark.usefixtures("intercepted")
@pytest.mark.parametrize("command", COMMANDS)
def test_kvctl_connection_flags_and_variables_reach_the_client(command: str) -> None:
    for table in (EXPECTED, SECURE):
        flags = [*" ".join(table).split(), "--command-timeout=12s"]
        expected = {name: value for settings in table.values() for name, value in settings.items()}
        # This command creates one client for each endpoint.
        if command == "endpoint health":
            expected["endpoints"] = expected["endpoints"][:1]
        pairs = [flag[2:].split("=") for flag in flags]
        variables = {f"ETCDCTL_{name.upper().replace('-', '_')}": value for name, value in pairs}
        for words, environ in ((flags, {}), ([], variables)):
            with pytest.raises(Connecting) as raised:
                pytest.fail(f"it did not connect: {kvctl(*words, *command_line(command), environ=environ)}")
            settings = raised.value.settings
            assert {name: settings[name] for name in expected} == expected
            # The blocking client has no timeout setting, because it gets the timeout with each call.
            assert settings.get("timeout", 12) == 12
    code, output = kvctl("--discovery-srv=example.invalid", *command_line(command))
    assert (code, "discovery by DNS is not supported" in output) == (1, True)


@pytest.mark.usefixtures("intercepted")
def test_sidecars_use_the_librarys_pings_unless_a_flag_is_given() -> None:
    with pytest.raises(Connecting) as raised:
        kvctl(*command_line("template"))
    assert raised.value.settings["keepalive"] is None


def test_console_connection_for_a_logged_in_user_does_not_inherit_the_default_auth_token(intercepted: None) -> None:
    base = ChannelConfig((SocketFile("localhost", 0, path="kv.sock"),), token=b"root")
    connection = ClusterAccess(("unix://kv.sock",), base=base)
    tokens = []
    for each in (connection, connection.as_user("ada", "secret")):
        with pytest.raises(Connecting) as raised:
            each.client()
        tokens.append(raised.value.settings["token"])
    assert tokens == [b"root", None]


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no Unix sockets")
def test_kvctl_works_over_a_unix_socket_with_a_token_and_size_limits() -> None:
    # tmp_path may be too long for the path of a Unix socket.
    with tempfile.TemporaryDirectory() as directory:
        node = NodeProcess()
        node.args.append(f"--listen-client-urls={node.client_url},unix://{directory}/kv.sock")
        flags = [f"--endpoints=unix://{directory}/kv.sock", "--command-timeout=60s", "--dial-timeout=60s"]
        with node:
            for words in ("user add root:secret", "user grant-role root root", "auth enable"):
                assert kvctl(*flags, *words.split())[0] == 0
            root = transport.Client(
                [node.endpoint],
                tls=None,
                credentials=transport.Credentials("root", "secret"),
                dial_timeout=60,
                keepalive_seconds=60,
                keepalive_timeout_seconds=60,
                warn=print,
            )
            root.authenticate()
            root.close()
            assert kvctl(*flags, "queue", "push", "mail", "a")[0] == 1
            flags.append(f"--auth-jwt-token={root.token.decode()}")
            for words in (
                "queue push mail a --delay=1h",
                "queue",
                "metrics",
                "endpoint status",
                "lock a true",
                "once run a -- true",
                f"run a --port={free_port()} -- true",
                "config set a b=" + "x" * 2000,
            ):
                code, output = kvctl(*flags, *words.split())
                assert code == 0, (words, output)
            _, output = kvctl(*flags, "--max-request-bytes=1000", "queue", "push", "mail", "x" * 2000)
            assert "larger than max" in output
            assert "larger than max" in kvctl(*flags, "--max-recv-bytes=1000", "config", "get", "a")[1]
