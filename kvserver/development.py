"""``kvserver cluster``: run a local cluster for development and experiments.

    $ kvserver cluster --size 3
    ...
    export ETCDCTL_ENDPOINTS=http://127.0.0.1:40001,http://127.0.0.1:40002,http://127.0.0.1:40003

Each member is a separate process with the flags of a real deployment. Its log lines are prefixed with its name. A
member that exits is not restarted, so that failures can be observed; the command to restart it is printed instead.
Ctrl-C stops all members.

Member addresses are part of the cluster's data, so they are stored next to it in ``cluster.json``. Reusing a directory
restarts the same cluster.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shlex
import shutil
import signal
import socket
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path

from kvserver import limits
from kvserver.commands.console import ConsoleProcess
from kvserver.errors import StartupError
from kvserver.security.settings import client_environment
from kvserver.system.processes import child_options, on_stop_signals, terminate

_COLOURS = (36, 33, 32, 35, 34, 31, 96)
_READY = b"ready to serve client requests"
_LINE_BYTES_MAX = 1 << 20
SIZE_MAX = 7


@dataclass(frozen=True, slots=True)
class Place:
    """The name and ports of one member, and whether it uses TLS."""

    name: str
    client_port: int
    peer_port: int
    secure: bool = False

    @property
    def client_url(self) -> str:
        """The URL for clients."""
        return f"{self._scheme}://127.0.0.1:{self.client_port}"

    @property
    def peer_url(self) -> str:
        """The URL for peers."""
        return f"{self._scheme}://127.0.0.1:{self.peer_port}"

    @property
    def _scheme(self) -> str:
        return "https" if self.secure else "http"


def choose_places(size: int, client_port_base: int | None, secure: bool = False) -> list[Place]:
    """Choose the members' ports: consecutive client ports from a base, then the peer ports, or any free ports.

    >>> [(place.name, place.client_port, place.peer_port) for place in choose_places(3, 2379)]
    [('m1', 2379, 2382), ('m2', 2380, 2383), ('m3', 2381, 2384)]
    """
    if client_port_base is not None:
        ports = list(range(client_port_base, client_port_base + 2 * size))
    else:
        # Keep all sockets open until every port has been chosen, so that no port is chosen twice.
        with ExitStack() as stack:
            probes = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2 * size)]
            ports = [probe.getsockname()[1] for probe in probes]
    return [Place(f"m{number + 1}", ports[number], ports[size + number], secure) for number in range(size)]


def places_of(directory: Path, size: int | None, client_port_base: int | None, secure: bool = False) -> list[Place]:
    """Return the member addresses stored in a directory. For a new cluster, choose and store them.

    Raises:
        StartupError: The directory holds a cluster that does not match the arguments.
    """
    note = directory / "cluster.json"
    if not note.exists():
        if any(directory.iterdir()):
            raise StartupError(
                f"--data-dir={directory}: is not empty and contains no cluster; choose another directory"
            )
        places = choose_places(size or 3, client_port_base, secure)
        note.write_text(json.dumps([asdict(place) for place in places], indent=1))
        return places
    try:
        places = [Place(**fields) for fields in json.loads(note.read_text())]
    except (ValueError, TypeError) as error:
        raise StartupError(f"{note} cannot be read: {error}") from error
    if size not in (None, len(places)):
        raise StartupError(f"--size={size}: the cluster in {directory} has {len(places)} members; add more with kvctl")
    if client_port_base not in (None, places[0].client_port):
        raise StartupError(
            f"--client-port-base={client_port_base}: the cluster in {directory} uses ports starting at "
            f"{places[0].client_port}; omit the flag, or choose another directory"
        )
    if secure and not places[0].secure:
        raise StartupError(f"--secure: the cluster in {directory} was created without TLS; choose another directory")
    return places


def issue_certificates(directory: Path, places: Sequence[Place]) -> Path:
    """Issue fresh certificates for a secure cluster. Return the directory of the client certificate for root."""
    from kvserver.security.cert_directory import CertDirectory

    certificates = CertDirectory(directory / "certs")
    if not certificates.members_ca.exists():
        certificates.create()
    for place in places:
        certificates.member(place.name, ["127.0.0.1"])
    return certificates.client("root")


def command_of(place: Place, places: Sequence[Place], directory: Path, flags: Sequence[str]) -> list[str]:
    """Return the command line of one member."""
    return [
        sys.executable,
        "-m",
        "kvserver",
        f"--name={place.name}",
        f"--data-dir={directory / place.name}",
        f"--listen-client-urls={place.client_url}",
        f"--advertise-client-urls={place.client_url}",
        f"--listen-peer-urls={place.peer_url}",
        f"--initial-advertise-peer-urls={place.peer_url}",
        "--initial-cluster=" + ",".join(f"{other.name}={other.peer_url}" for other in places),
        "--log-format=console",
        *([f"--cert-dir={directory / 'certs' / 'members' / place.name}"] if place.secure else ()),
        *flags,
    ]


class LocalCluster:
    """Runs the member processes of a local cluster and forwards their logs.

    Args:
        places: The members' addresses.
        directory: The parent of the members' data directories.
        flags: Extra flags for every member.
        colour: Whether to colour the member names in the log.
        client: The directory of a client certificate, or None if the cluster does not use TLS.
        console: Whether to also serve the web console.
    """

    def __init__(
        self,
        places: Sequence[Place],
        directory: Path,
        flags: Sequence[str],
        *,
        colour: bool,
        client: Path | None = None,
        console: bool = False,
    ) -> None:
        self._client = client
        self._places = places
        self._directory = directory
        self._flags = flags
        self._colour = colour
        self._processes: list[asyncio.subprocess.Process] = []
        self._ready: set[str] = set()
        self._all_ready = asyncio.Event()
        self._stopping = False
        urls = [place.client_url for place in places]
        needed = None if client is None else client_environment(client)
        self._console = ConsoleProcess(urls, client=needed, flags=["--sign-in"]) if console else None

    async def run(self, stop: asyncio.Event) -> int:
        """Run until ``stop`` is set or all members have exited. Return the exit code."""
        async with asyncio.TaskGroup() as tasks:
            members = [tasks.create_task(self._run_member(number)) for number in range(len(self._places))]
            asked = tasks.create_task(stop.wait())
            ended = tasks.create_task(asyncio.wait(members))
            console = tasks.create_task(self._show_console(self._console)) if self._console is not None else None
            await asyncio.wait((asked, ended), return_when=asyncio.FIRST_COMPLETED)
            self._stopping = True
            if console is not None:
                console.cancel()
            await self._end()
            asked.cancel()
        return 0 if stop.is_set() else 1

    async def _run_member(self, number: int) -> None:
        place = self._places[number]
        command = command_of(place, self._places, self._directory, self._flags)
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.PIPE,
            limit=_LINE_BYTES_MAX,
            **child_options(sys.executable),
        )
        self._processes.append(process)
        if self._stopping:
            terminate(process)
        assert process.stderr is not None
        head = f"{place.name} | "
        if self._colour:
            head = f"\x1b[{_COLOURS[number % len(_COLOURS)]}m{head}\x1b[0m"
        while line := await _read_line(process.stderr):
            sys.stderr.write(head + line.decode(errors="replace").rstrip("\r\n") + "\n")
            if _READY in line and place.name not in self._ready:
                self._ready.add(place.name)
                if len(self._ready) == len(self._places):
                    self._greet()
                    self._all_ready.set()
        code = await process.wait()
        if not self._stopping:
            how = f"by signal {signal.Signals(-code).name}" if code < 0 else f"with exit code {code}"
            _say(f"{place.name} ended {how}. To start it again:\n  {_command_line(command)}")

    def _greet(self) -> None:
        variables = {"ETCDCTL_ENDPOINTS": ",".join(place.client_url for place in self._places)}
        if self._client is not None:
            variables |= client_environment(self._client)
        exports = (_export(name, value) for name, value in variables.items())
        _say("\n".join((f"{len(self._places)} members are ready; Ctrl-C stops them.", *exports)))

    async def _show_console(self, console: ConsoleProcess) -> None:
        """Serve the console once all members are ready."""
        try:
            await self._all_ready.wait()
            address = await console.start()
            if address is not None:
                _say(f"See the cluster in a browser: {address}")
            await asyncio.Event().wait()
        finally:
            await console.stop()

    async def _end(self) -> None:
        running = [process for process in self._processes if process.returncode is None]
        for process in running:
            terminate(process)
        try:
            async with asyncio.timeout(limits.DEVELOPMENT_STOP_SECONDS):
                await asyncio.gather(*(process.wait() for process in running))
        except TimeoutError:
            for process in running:
                if process.returncode is None:
                    _say(f"process {process.pid} did not stop in time: killed")
                    process.kill()


async def _read_line(stream: asyncio.StreamReader) -> bytes:
    """Read a line, or a part of it if it exceeds the buffer limit."""
    try:
        return await stream.readuntil(b"\n")
    except asyncio.IncompleteReadError as error:
        return error.partial
    except asyncio.LimitOverrunError as error:
        return await stream.readexactly(error.consumed)


def _export(name: str, value: str) -> str:
    """Return the shell command that sets a variable. On Windows, assume PowerShell."""
    return f"$env:{name} = {_quote(value)}" if sys.platform == "win32" else f"export {name}={_quote(value)}"


def _command_line(words: Sequence[str]) -> str:
    return ("& " if sys.platform == "win32" else "") + " ".join(map(_quote, words))


def _quote(word: str) -> str:
    return "'" + word.replace("'", "''") + "'" if sys.platform == "win32" else shlex.quote(word)


def _say(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def _port(text: str) -> int:
    if not text.isdecimal() or not 1 <= int(text) <= 65535 - 2 * SIZE_MAX:
        raise argparse.ArgumentTypeError(f"expected a port from 1 to {65535 - 2 * SIZE_MAX}, found {text}")
    return int(text)


def _size(text: str) -> int:
    if not text.isdecimal() or not 1 <= int(text) <= SIZE_MAX:
        raise argparse.ArgumentTypeError(f"expected 1 to {SIZE_MAX} members, found {text}")
    return int(text)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="kvserver cluster",
        description="Run a local cluster for development. Each member is a separate process.",
        epilog="Flags after -- are passed to every member: kvserver cluster -- --snapshot-count=1000",
    )
    parser.add_argument("--size", type=_size, help="number of members (default: 3)")
    parser.add_argument(
        "--data-dir", type=Path, help="directory for the members' data (default: temporary, removed on exit)"
    )
    parser.add_argument(
        "--client-port-base",
        type=_port,
        metavar="PORT",
        help="first client port; peer ports follow (default: free ports)",
    )
    parser.add_argument("--secure", action="store_true", help="use TLS everywhere, with generated certificates")
    parser.add_argument("--no-console", action="store_true", help="do not serve the web console")
    parser.add_argument("flags", nargs="*", metavar="-- FLAG", help="extra kvserver flags for every member")
    return parser


async def _serve(cluster: LocalCluster) -> int:
    stop = asyncio.Event()
    on_stop_signals(lambda _: stop.set())
    return await cluster.run(stop)


def main(arguments: Sequence[str]) -> int:
    """Run the command with the arguments after ``cluster``; return the exit code."""
    parser = _parser()
    options = parser.parse_args(arguments)
    if options.flags and not options.flags[0].startswith("-"):
        parser.error(f"{options.flags[0]!r} is not a flag; set the number of members with --size")
    # Make Ctrl-C raise KeyboardInterrupt, so that an interrupted start runs the cleanup below.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    own = Path(tempfile.mkdtemp(prefix="kvserver-cluster-")) if options.data_dir is None else None
    try:
        directory: Path = own or options.data_dir
        directory.mkdir(parents=True, exist_ok=True)
        directory = directory.resolve()
        places = places_of(directory, options.size, options.client_port_base, options.secure)
        client = issue_certificates(directory, places) if places[0].secure else None
        _say(f"starting {len(places)} members, data in {directory}" + (" (removed at the end)" if own else ""))
        colour = sys.stderr.isatty() and "NO_COLOR" not in os.environ
        console = not options.no_console
        cluster = LocalCluster(places, directory, options.flags, colour=colour, client=client, console=console)
        return asyncio.run(_serve(cluster))
    except (StartupError, OSError) as error:
        sys.stderr.write(f"kvserver cluster: {error}\n")
        return 1
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    finally:
        if own is not None:
            shutil.rmtree(own, ignore_errors=True)
