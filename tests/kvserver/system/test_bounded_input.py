"""Every command and flag that reads a file or standard input rejects an endless one, and names the limit."""

from __future__ import annotations

import io
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvserver.limits import INPUT_FILE_BYTES_MAX, INPUT_LINE_BYTES_MAX
from kvserver.system.bounded_input import InputTooLargeError, read_file, read_line, read_stream
from kvserver.system.input_files import bounded_path
from recipes.config.store import DOCUMENT_BYTES_MAX
from recipes.ctl.cli import main
from recipes.ctl.core.transport import REQUEST_BYTES_MAX
from recipes.pubsub.topic import MESSAGE_BYTES_MAX
from recipes.testing import EmbeddedNode
from tests.support.certificates import TestAuthority
from tests.support.processes import free_port

ZERO = "/dev/zero"
has_devices = pytest.mark.skipif(sys.platform == "win32", reason="needs /dev/zero and /dev/fd")


class Endless(io.RawIOBase):
    """Repeats a pattern; fails the test instead of exhausting the machine's memory."""

    def __init__(self, pattern: bytes) -> None:
        self._pattern = pattern
        self._sent = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        data = self._pattern * max(1, min(len(buffer), 65536) // len(self._pattern))
        data = data[: len(buffer)]
        buffer[: len(data)] = data
        self._sent += len(data)
        assert self._sent < 2 * INPUT_FILE_BYTES_MAX, "the command does not stop reading"
        return len(data)


def kvctl(*arguments: str, pattern: bytes = b"x") -> tuple[int, str]:
    err = io.BytesIO()
    code = main(["--command-timeout=60s", *arguments], io.BufferedReader(Endless(pattern)), io.BytesIO(), err, {})
    return code, err.getvalue().decode()


@pytest.fixture(scope="module")
def endpoint() -> Iterator[str]:
    with EmbeddedNode() as node:
        yield node.endpoint


def test_size_limited_file_read_accepts_exactly_the_limit_and_rejects_one_byte_more(tmp_path: Path) -> None:
    path = tmp_path / "five"
    path.write_bytes(b"1234\n")
    assert read_file(path, 5) == read_stream(io.BytesIO(b"1234\n"), 5) == read_line(io.BytesIO(b"1234\n5"), 5)
    with pytest.raises(InputTooLargeError, match="five: larger than the limit of 4 bytes"):
        read_file(path, 4)


@pytest.mark.parametrize(
    ("command", "pattern", "limit"),
    [
        ("put key", b"y\n", REQUEST_BYTES_MAX),
        ("put key --max-request-bytes=1000", b"y\n", 1000),
        ("txn", b"x", 4 * REQUEST_BYTES_MAX),
        ("txn --max-request-bytes=1000", b"y\n", 4000),
        ("watch -i", b"x", REQUEST_BYTES_MAX),
        ("user add ada", b"x", INPUT_LINE_BYTES_MAX),
        ("user passwd ada --interactive=false", b"x", INPUT_LINE_BYTES_MAX),
        ("get key --user ada", b"x", INPUT_LINE_BYTES_MAX),
        ("config publish app", b"y\n", DOCUMENT_BYTES_MAX),
        ("config stage app --label zone=eu", b"y\n", DOCUMENT_BYTES_MAX),
        ("cron run -", b"y\n", INPUT_FILE_BYTES_MAX),
        ("queue push mail", b"y\n", MESSAGE_BYTES_MAX),
        ("topics publish orders", b"y\n", MESSAGE_BYTES_MAX),
    ],
)
def test_kvctl_rejects_endless_standard_input(command: str, pattern: bytes, limit: int, endpoint: str) -> None:
    code, text = kvctl("--endpoints", endpoint, *command.split(), pattern=pattern)
    assert code != 0
    assert f"{limit} bytes" in text.replace(",", "")


@has_devices
@pytest.mark.parametrize(
    ("command", "limit"),
    [
        (f"get key --cacert {ZERO}", INPUT_FILE_BYTES_MAX),
        (f"get key --cert {ZERO} --key {os.devnull}", INPUT_FILE_BYTES_MAX),
        (f"get key --cert {os.devnull} --key {ZERO}", INPUT_FILE_BYTES_MAX),
        (f"metrics --cacert {ZERO}", INPUT_FILE_BYTES_MAX),
        (f"console --open=false --cert-file {ZERO} --key-file {ZERO}", INPUT_FILE_BYTES_MAX),
        (f"config publish app {ZERO}", DOCUMENT_BYTES_MAX),
        (f"cron run {ZERO}", INPUT_FILE_BYTES_MAX),
        (f"template --once --config {ZERO}", INPUT_FILE_BYTES_MAX),
        (f"template --once {ZERO}:FOLDER/out", INPUT_FILE_BYTES_MAX),
    ],
)
def test_kvctl_rejects_an_infinite_input_file_with_a_size_limit_error(
    command: str, limit: int, endpoint: str, tmp_path: Path
) -> None:
    words = [word.replace("FOLDER", str(tmp_path)) for word in command.split()]
    code, text = kvctl("--endpoints", endpoint, *words)
    assert code != 0
    assert f"{ZERO}: larger than the limit of {limit:,} bytes" in text


@has_devices
def test_size_limited_file_reader_reads_a_certificate_and_key_from_pipes(tmp_path: Path) -> None:
    authority = TestAuthority(tmp_path)
    pair = authority.client()
    pipes = [os.pipe() for _ in range(2)]
    for (_, writer), path in zip(pipes, (pair.cert, pair.key), strict=True):
        os.write(writer, path.read_bytes())
        os.close(writer)
    try:
        with bounded_path(f"/dev/fd/{pipes[0][0]}") as cert, bounded_path(f"/dev/fd/{pipes[1][0]}") as key:
            assert (read_file(cert), read_file(key)) == (pair.cert.read_bytes(), pair.key.read_bytes())
    finally:
        for reader, _ in pipes:
            os.close(reader)


@pytest.mark.slow
@has_devices
@pytest.mark.processes
@pytest.mark.parametrize(
    "flag", ["config-file", "token-file", "cert-file", "key-file", "trusted-ca-file", "client-crl-file", "auth-token"]
)
def test_kvserver_exits_with_a_size_limit_error_when_a_flag_names_an_infinite_file(flag: str, tmp_path: Path) -> None:
    pair = TestAuthority(tmp_path).server()
    url = f"https://127.0.0.1:{free_port()}"
    flags = {"listen-client-urls": url, "advertise-client-urls": url, "cert-file": pair.cert, "key-file": pair.key}
    flags |= {"listen-peer-urls": f"http://127.0.0.1:{free_port()}", flag: ZERO}
    if flag == "auth-token":
        flags[flag] = f"jwt,sign-method=HS256,priv-key={ZERO}"
    elif flag == "token-file":
        flags = {"join": f"127.0.0.1:{free_port()}", flag: ZERO}
    limited = ["sh", "-c", 'ulimit -v 2000000; exec "$@"', "sh", sys.executable, "-m", "kvserver"]
    command = [*limited, *(f"--{name}={value}" for name, value in flags.items())]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode != 0
    assert f"{ZERO}: larger than the limit of" in done.stderr
    assert "Traceback" not in done.stderr
