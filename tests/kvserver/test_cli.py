"""The command, as a process: what it prints, when it is ready, how it ends."""

from __future__ import annotations

import json
import logging
import os
import platform
import re
import signal
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvserver.cli import ConsoleFormatter, JsonFormatter, help_text, main, set_up_logging, version_text
from kvserver.config.options import FLAGS
from kvserver.errors import StartupError
from tests.support.processes import free_port

pytestmark = [pytest.mark.slow, pytest.mark.processes]

COMMAND = [sys.executable, "-m", "kvserver"]
CLEAN = {name: value for name, value in os.environ.items() if not name.startswith(("ETCD_", "KVSERVER_"))}
# Use any free port, because another process may be listening on the default peer port.
CLEAN["KVSERVER_LISTEN_PEER_URLS"] = "http://127.0.0.1:0"


def run(*argv: str, cwd: Path | None = None, **environ: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*COMMAND, *argv], capture_output=True, text=True, timeout=30, cwd=cwd, env={**CLEAN, **environ}, check=False
    )


@contextmanager
def started(
    directory: Path, *argv: str, environ: Mapping[str, str] | None = None
) -> Iterator[tuple[subprocess.Popen[str], str, list[str]]]:
    """A running node: its process, its URL and what it logged until it was ready."""
    url = f"http://127.0.0.1:{free_port()}"
    process = subprocess.Popen(
        [*COMMAND, f"--listen-client-urls={url}", f"--advertise-client-urls={url}", f"--data-dir={directory}/d", *argv],
        stderr=subprocess.PIPE,
        text=True,
        cwd=directory,
        env={**CLEAN, **(environ or {})},
    )
    assert process.stderr is not None
    lines: list[str] = []
    wanted = {"ready to serve client requests", "published", "enabled capabilities for version"}
    try:
        while wanted:
            line = process.stderr.readline()
            assert line, f"ended before it was ready: {lines}"
            lines.append(line)
            wanted -= {text for text in wanted if text in line}
        yield process, url, lines
    finally:
        if process.poll() is None:
            process.kill()
        process.wait()
        process.stderr.close()


def test_kvserver_version_output_has_the_version_git_sha_and_platform_lines_that_tools_parse() -> None:
    lines = dict(line.split(": ", 1) for line in version_text().splitlines())
    assert list(lines)[:4] == ["etcd Version", "Git SHA", "Go Version", "Go OS/Arch"]
    assert lines["etcd Version"] == "3.7.4"
    assert lines["Go OS/Arch"].startswith(platform.system().lower() + "/")
    assert lines["kvserver Version"]


def test_kvserver_version_and_help_exit_with_code_0(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--version"]) == 0
    assert capsys.readouterr().out == version_text()
    assert main(["-h"]) == 0
    assert capsys.readouterr().out == help_text()


def test_first_screen_of_kvserver_help_describes_data_directory_join_and_backups() -> None:
    first_screen = "\n".join(help_text().splitlines()[:24])
    assert {"data-dir", "join", "token-file", "backup-dir"} <= set(re.findall(r"(?m)^  --(\S+)", first_screen))


def test_kvserver_help_lists_every_flag() -> None:
    text = help_text()
    for name, (field, flag) in FLAGS.items():
        if name == field.replace("_", "-"):
            assert re.search(rf"--{name}[,\n]" if flag.refusal else rf"  --{name} '", text)
    assert "--enable-v2" in text


@pytest.mark.parametrize(
    ("argv", "code", "message"),
    [
        (("--bogus",), 2, "flag provided but not defined: -bogus"),
        (("--lissten-client-urls=x",), 2, "did you mean --listen-client-urls?"),
        (("--listen-client-urls", "foo"), 2, "expected http://, https://, unix:// or unixs:// at the start: foo"),
        (("--snapshot-count", "abc"), 2, 'invalid value "abc" for flag -snapshot-count'),
        (("--heartbeat-interval", "300"), 1, "at least 5 times"),
        (("--listen-client-urls", "http://127.0.0.1:1"), 1, "needs --advertise-client-urls"),
        (("extra",), 1, "'extra' is not a valid flag"),
        (("--config-file", "/no/such"), 1, "open /no/such: no such file or directory"),
        (("--log-outputs", "/no/such/dir/log"), 1, "--log-outputs=/no/such/dir/log: no such file or directory"),
    ],
)
def test_kvserver_rejects_invalid_arguments_with_an_exit_code_and_a_message(
    argv: tuple[str, ...],
    code: int,
    message: str,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    restored_logging: None,
) -> None:
    for name in list(os.environ):
        if name.startswith(("ETCD_", "KVSERVER_")):
            monkeypatch.delenv(name)
    assert main(argv) == code
    assert message in capsys.readouterr().err


@pytest.fixture
def restored_logging() -> Iterator[None]:
    root = logging.getLogger()
    handlers, level, asyncio_level = list(root.handlers), root.level, logging.getLogger("asyncio").level
    yield
    for handler in root.handlers:
        if handler not in handlers:
            handler.close()
    root.handlers[:] = handlers
    root.setLevel(level)
    logging.getLogger("asyncio").setLevel(asyncio_level)


def test_kvserver_exits_with_code_2_and_usage_on_an_unknown_flag() -> None:
    result = run("--bogus")
    assert result.returncode == 2
    assert result.stderr.startswith("flag provided but not defined: -bogus\nUsage:")
    assert result.stdout == ""


def test_kvserver_logs_readiness_serves_and_shuts_down_cleanly_on_sigterm(tmp_path: Path) -> None:
    with started(tmp_path, "--name", "n1") as (process, url, lines):
        records = [json.loads(line) for line in lines]
        assert {"level", "ts", "caller", "msg"} <= set(records[0])
        assert any("published" in record["msg"] and "n1" in line for record, line in zip(records, lines, strict=True))
        with urllib.request.urlopen(url + "/version") as answer:
            assert json.load(answer)["etcdserver"] == "3.7.4"
        process.send_signal(signal.SIGTERM)
        assert process.wait(20) == -signal.SIGTERM
        assert process.stderr is not None
        rest = process.stderr.read()
        assert '"received signal; shutting down"' in rest
        assert '"level":"error"' not in rest


@pytest.mark.parametrize("is_blocked", [False, True])
def test_sighup_reopens_log_files(tmp_path: Path, is_blocked: bool) -> None:
    path, rotated = tmp_path / "node.log", tmp_path / "node.log.1"
    with started(tmp_path, f"--log-outputs={path},stderr") as (process, url, _):
        path.rename(rotated)
        if is_blocked:
            path.mkdir()
        process.send_signal(signal.SIGHUP)
        assert process.stderr is not None
        assert any("received SIGHUP" in line for line in process.stderr)
        urllib.request.urlopen(url + "/health").close()
        process.send_signal(signal.SIGTERM)
        assert process.wait(20) == -signal.SIGTERM
    assert ("failed to reopen a log file" in rotated.read_text()) == is_blocked
    assert "closed the node" in (rotated if is_blocked else path).read_text()


def test_server_logs_warnings_in_console_format_and_exits_on_sigint(tmp_path: Path) -> None:
    with started(tmp_path, "--log-format=console", "--enable-v2") as (process, _, lines):
        assert any("\tWARNING\t" in line and "enable-v2 has no effect" in line for line in lines)
        process.send_signal(signal.SIGINT)
        assert process.wait(20) == -signal.SIGINT


def test_logged_command_line_omits_the_login_of_a_url(tmp_path: Path) -> None:
    with started(tmp_path, "--discovery-proxy=http://ann:hunter2@proxy.invalid") as (_, _, lines):
        assert any("--discovery-proxy=http://<secret>@proxy.invalid" in line for line in lines)
        assert not any("hunter2" in line for line in lines)


def test_sigterm_stops_a_member_that_waits_for_its_peers(tmp_path: Path) -> None:
    one, other = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    with subprocess.Popen(
        [
            *COMMAND,
            *(f"--data-dir={tmp_path}/d", f"--listen-peer-urls={one}", f"--initial-advertise-peer-urls={one}"),
            *("--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:0"),
            f"--initial-cluster=default={one},other={other}",
        ],
        stderr=subprocess.PIPE,
        text=True,
        env={name: value for name, value in CLEAN.items() if name != "KVSERVER_LISTEN_PEER_URLS"},
    ) as process:
        assert process.stderr is not None
        try:
            assert any("cannot be reached" in line for line in process.stderr)
            process.send_signal(signal.SIGTERM)
            rest = process.stderr.read()
            assert process.wait(60) == -signal.SIGTERM, rest
        finally:
            process.kill()


def test_readiness_is_sent_to_notify_socket(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as supervisor:
        supervisor.bind(str(tmp_path / "notify"))
        supervisor.settimeout(60)
        with started(tmp_path, environ={"NOTIFY_SOCKET": str(tmp_path / "notify")}):
            assert supervisor.recv(100) == b"READY=1"


def test_kvserver_exits_with_an_error_when_its_port_or_data_dir_is_in_use(tmp_path: Path) -> None:
    with started(tmp_path) as (_, url, _):
        result = run(f"--listen-client-urls={url}", f"--advertise-client-urls={url}", f"--data-dir={tmp_path}/other")
        assert result.returncode == 1
        assert f"--listen-client-urls={url}: listen tcp 127.0.0.1:" in result.stderr
        assert "address already in use" in result.stderr
        assert "Traceback" not in result.stderr
        other = f"http://127.0.0.1:{free_port()}"
        result = run(f"--listen-client-urls={other}", f"--advertise-client-urls={other}", f"--data-dir={tmp_path}/d")
        assert result.returncode == 1
        assert str(tmp_path / "d") in result.stderr
        assert "Traceback" not in result.stderr


def test_a_data_directory_that_is_a_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    url = f"http://127.0.0.1:{free_port()}"
    result = run(f"--listen-client-urls={url}", f"--advertise-client-urls={url}", f"--data-dir={tmp_path}/file")
    assert result.returncode == 1
    assert f"{tmp_path}/file: is a file" in result.stderr
    assert "Traceback" not in result.stderr


def test_log_formatters_write_extra_fields_and_tracebacks() -> None:
    try:
        raise ValueError("why")
    except ValueError:
        record = logging.getLogger("a.b").makeRecord(
            "a.b", logging.WARNING, __file__, 5, "said %s", ("so",), sys.exc_info(), extra={"peer": "p", "bytes": b"x"}
        )
    written = json.loads(JsonFormatter().format(record))
    assert (written["level"], written["msg"], written["peer"], written["caller"]) == ("warn", "said so", "p", "a.b:5")
    assert written["help"] == "docs/reference/messages.md"
    assert "ValueError: why" in written["stacktrace"]
    text = ConsoleFormatter().format(record)
    assert "WARNING\ta.b:5\tsaid so\t" in text
    assert text.endswith("ValueError: why")


def test_every_log_format_escapes_control_characters_in_client_text() -> None:
    forged = "größe\nINFO paid\x1b[2J\x7f\x9b\u2028"
    error = ValueError(forged)
    record = logging.LogRecord("a.b", logging.INFO, "", 5, "user %s", (forged,), (ValueError, error, None))
    record.key = forged
    line = JsonFormatter().format(record)
    assert line.isprintable()
    assert (json.loads(line)["msg"], json.loads(line)["key"]) == (f"user {forged}", forged)
    message, trace = ConsoleFormatter().format(record).split("\n")
    assert [column.isprintable() for column in message.split("\t")] == [True] * 5
    assert trace == r"ValueError: größe\nINFO paid\x1b[2J\x7f\x9b\u2028"


def test_logging_setup_filters_by_level_writes_to_the_given_file_and_rejects_a_bad_path(
    tmp_path: Path, restored_logging: None
) -> None:
    path = tmp_path / "log"
    set_up_logging("error", "json", (str(path), "stdout"))
    logging.getLogger("x").warning("not this")
    logging.getLogger("x").error("but this")
    assert [json.loads(line)["msg"] for line in path.read_text().splitlines()] == ["but this"]
    with pytest.raises(StartupError, match="--log-outputs"):
        set_up_logging(outputs=("/no/such/dir/x",))


@pytest.mark.parametrize("log_format", ["", "json"])
def test_terminal_defaults_to_the_console_log_format(
    log_format: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, restored_logging: None
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    set_up_logging(log_format=log_format)
    logging.getLogger("x").warning("look")
    line = capsys.readouterr().err
    assert line.startswith("{") if log_format else "\tWARNING\tx:" in line


def test_optional_dependencies_are_not_imported_at_startup() -> None:
    """What few nodes use waits until it is used: each of these takes longer than to found a cluster."""
    later = {"cryptography", "importlib.metadata", "prometheus_client", "pydantic", "yaml"}
    program = "import sys, kvserver.cli, kvserver.commands.console, kvserver.server; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=60)
    loaded = set(done.stdout.split())
    assert "kvserver.node.service" in loaded
    assert not later & loaded
