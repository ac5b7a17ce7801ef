"""The ``kvserver`` command: loads the configuration, sets up logging and runs one node until it is stopped.

Exit codes match etcd's, because supervisors rely on them: 2 for an invalid command line; 1 for an invalid
configuration, a failed start or a fatal error; 0 for ``--help`` and ``--version``. On SIGINT or SIGTERM the node shuts
down gracefully and re-raises the signal (as PID 1 in a container, it exits with 0). On SIGHUP it reopens its log files.
"""

from __future__ import annotations

import asyncio
import faulthandler
import json
import logging
import os
import platform
import signal
import sys
import textwrap
import time
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import fields
from typing import TYPE_CHECKING

from kvserver import limits
from kvserver.config import Config
from kvserver.config.flag_parsing import IGNORED, LOG_STREAMS, SECTIONS, Flag, UsageError
from kvserver.config.redaction import hide_in_arguments
from kvserver.errors import TROUBLESHOOTING, MemberRemovedError, StartupError
from kvserver.system.log_pipe import stream_handler
from kvserver.system.processes import on_stop_signals, run_on_fastest_loop
from kvserver.system.runtime import freeze_heap, platform_notices
from kvserver.system.sd_notify import notify_ready
from kvserver.system.textfile import readable
from kvserver.system.tracebacks import format_traceback
from kvserver.version import ETCD_VERSION, KVSERVER_VERSION

if TYPE_CHECKING:
    from kvserver.commands.console import ConsoleProcess

log = logging.getLogger(__name__)

EXIT_FAILURE = 1
EXIT_USAGE = 2

_INTRODUCTION = """Runs an etcd-compatible server, alone or as a member of a cluster.

Start one server on localhost:2379, without or with scheduled backups:

$ kvserver --data-dir ./data
$ kvserver --data-dir ./data --backup-dir ./backups

For a cluster, create a secret token once and copy it to each machine. Then start each member:

$ (umask 077; kvserver token create > join.token)
$ kvserver --data-dir ./data --join 10.0.0.1,10.0.0.2,10.0.0.3 --token-file join.token
"""

_USAGE = """Usage:

  kvserver [flags]
    Start a kvserver node.

  kvserver --port N
    Serve clients on port N and other members on N+1 of this machine, with the data in N.etcd.

  kvserver --join HOST,HOST,HOST --token-file FILE
    Bootstrap, join or rejoin a secure cluster of these machines. Use the same command everywhere, at every start.

  kvserver token create|list|rotate|revoke
    Manage the tokens for --join; see kvserver token --help.

  kvserver restore BACKUP
    Restore such a cluster from a backup; see kvserver restore --help.

  kvserver cluster [--size N]
    Run a local development cluster; see kvserver cluster --help.

  kvserver cert init|member|client|revoke|save|restore
    Manage the certificates of a secure cluster; see kvserver cert --help.

  kvserver salvage --data-dir DIR FILE
    Save what is left of a damaged data directory as a backup; see kvserver salvage --help.

  kvserver systemd-unit [flags]
    Print a systemd unit for this node; see kvserver systemd-unit --help.

  kvserver --version
    Print kvserver's release and the etcd version that it is compatible with.

  kvserver -h | --help
    Print this text.

  kvserver --config-file FILE
    Take all settings from this YAML file, and none from flags or the environment.
"""

_LEVELS = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warn": logging.WARNING,
    "error": logging.ERROR,
    "panic": logging.CRITICAL,
    "fatal": logging.CRITICAL,
}
_LEVEL_NAMES = {
    logging.DEBUG: "debug",
    logging.INFO: "info",
    logging.WARNING: "warn",
    logging.ERROR: "error",
    logging.CRITICAL: "fatal",
}
_STANDARD_FIELDS = frozenset((*vars(logging.makeLogRecord({})), "message", "asctime", "taskName"))


def _timestamp(record: logging.LogRecord) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created)) + f".{int(record.msecs):03d}Z"


def _extra_fields(record: logging.LogRecord) -> dict[str, object]:
    found = {name: value for name, value in vars(record).items() if name not in _STANDARD_FIELDS}
    if record.levelno >= logging.WARNING:
        found["help"] = TROUBLESHOOTING
    if record.exc_info and record.exc_info[1] is not None:
        found["stacktrace"] = format_traceback(record.exc_info[1])
    return found


def _json_line(fields: dict[str, object], separators: tuple[str, str] | None = None) -> str:
    """Return JSON that is safe on a terminal. ``json`` escapes neither C1 controls nor Unicode line breaks."""
    text = json.dumps(fields, default=str, ensure_ascii=False, separators=separators)
    if text.isprintable():
        return text
    return "".join(letter if letter.isprintable() else json.dumps(letter)[1:-1] for letter in text)


class JsonFormatter(logging.Formatter):
    """Formats records as JSON lines with etcd's keys (level, ts, caller, msg), followed by the ``extra`` fields."""

    def format(self, record: logging.LogRecord) -> str:
        """Format a record."""
        line = {
            "level": _LEVEL_NAMES.get(record.levelno, record.levelname.lower()),
            "ts": _timestamp(record),
            "caller": f"{record.name}:{record.lineno}",
            "msg": record.getMessage(),
            **_extra_fields(record),
        }
        return _json_line(line, (",", ":"))


class ConsoleFormatter(logging.Formatter):
    """Formats records as human-readable, tab-separated columns, followed by the ``extra`` fields as JSON."""

    def format(self, record: logging.LogRecord) -> str:
        """Format a record."""
        columns = [
            _timestamp(record),
            record.levelname,
            f"{record.name}:{record.lineno}",
            readable(record.getMessage()),
        ]
        extra = _extra_fields(record)
        trace = extra.pop("stacktrace", None)
        if extra:
            columns.append(_json_line(extra))
        return "\t".join(columns) + (f"\n{trace}" if trace else "")


def set_up_logging(level: str = "info", log_format: str = "", outputs: Sequence[str] = ("default",)) -> None:
    """Configure logging from the flags. The format defaults to console on a terminal and JSON elsewhere.

    Raises:
        StartupError: A log file cannot be opened.
    """
    handlers: list[logging.Handler] = []
    for output in outputs or ("default",):
        stream = LOG_STREAMS.get(output)
        handler: logging.Handler
        if stream is not None:
            handler = stream_handler(getattr(sys, stream))
        else:
            try:
                handler = logging.FileHandler(output, encoding="utf-8", errors="backslashreplace")
            except OSError as error:
                raise StartupError(f"--log-outputs={output}: {(error.strerror or str(error)).lower()}") from error
        for_people = log_format == "console" or (
            not log_format and stream is not None and getattr(sys, stream).isatty()
        )
        handler.setFormatter(ConsoleFormatter() if for_people else JsonFormatter())
        handlers.append(handler)
    root = logging.getLogger()
    for old in list(root.handlers):
        root.removeHandler(old)
    for handler in handlers:
        root.addHandler(handler)
    root.setLevel(_LEVELS[level])
    logging.getLogger("asyncio").setLevel(max(_LEVELS[level], logging.WARNING))


def reopen_log_files() -> None:
    """Reopen the log files after rotation. If that fails, keep writing to the old file."""
    for handler in logging.getLogger().handlers:
        if isinstance(handler, logging.FileHandler):
            try:
                fresh = open(handler.baseFilename, "a", encoding=handler.encoding, errors=handler.errors)  # noqa: SIM115
                # Swap the stream directly instead of calling `setStream`. That method flushes the old file first, and
                # keeps the old file if the flush fails on a full disk.
                with handler.lock or nullcontext():
                    old = handler.stream
                    handler.stream = fresh
                if old is not None:
                    old.close()
            except OSError as error:
                log.error("failed to reopen a log file", extra={"path": handler.baseFilename, "error": str(error)})
    log.info("received SIGHUP; continuing")


def version_text() -> str:
    """Return the output of ``--version``. The first four lines follow etcd's format, which tools parse."""
    from kvserver.commit import commit

    machine = {"x86_64": "amd64", "aarch64": "arm64"}.get(platform.machine(), platform.machine().lower())
    return (
        f"etcd Version: {ETCD_VERSION}\n"
        f"Git SHA: {commit() or f'kvserver-{KVSERVER_VERSION}'}\n"
        f"Go Version: none\n"
        f"Go OS/Arch: {platform.system().lower()}/{machine}\n"
        f"kvserver Version: {KVSERVER_VERSION}\n"
        f"Python Version: {platform.python_version()}\n"
    )


def _listed(flags: Sequence[str]) -> str:
    """Return flags as indented lines."""
    return textwrap.fill(", ".join(flags), 100, initial_indent="  ", subsequent_indent="  ", break_on_hyphens=False)


def help_text() -> str:
    """Return the output of ``--help``, generated from the flags."""
    sections = {title: [f"{title}:"] for title in SECTIONS}
    refused: dict[str, list[str]] = {}
    for spec in fields(Config):
        flag: Flag[object] | None = spec.metadata.get("flag")
        if flag is None:
            continue
        if flag.refusal:
            refused.setdefault(flag.refusal, []).append(f"--{spec.name.replace('_', '-')}")
            continue
        default: object = spec.default
        if flag.shown_default is not None:
            shown = flag.shown_default
        elif isinstance(default, tuple):
            shown = ",".join(default)
        else:
            shown = str(default).lower() if isinstance(default, bool) else str(default)
        sections[flag.section].append(f"  --{spec.name.replace('_', '-')} '{shown}'\n    {flag.help}")
        if flag.idle:
            sections[flag.section].append(f"    No effect in this version: {flag.idle}.")
    most_used, *others = ("\n".join(section) + "\n" for section in sections.values())
    lines = [_INTRODUCTION, most_used, _USAGE, *others, "Not supported yet (rejected at startup):"]
    for reason, names in refused.items():
        lines.append(f"{_listed(names)}\n    {reason[0].upper()}{reason[1:]}.")
    lines.append("\nFlags of etcd that are accepted but ignored:")
    lines.append(_listed([f"--{name}" for name in sorted(IGNORED)]))
    lines.append(
        "\nEvery flag can also be set in the configuration file or as an environment variable (ETCD_NAME or "
        "KVSERVER_NAME for --name)."
    )
    return "\n".join(lines) + "\n"


def raise_descriptor_limit() -> None:
    """Raise the soft file descriptor limit to the hard limit, as Go programs do."""
    try:
        import resource
    except ImportError:
        # Windows has no `resource` module.
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        soft = sys.maxsize
    wanted = limits.DESCRIPTORS_IF_UNLIMITED if hard == resource.RLIM_INFINITY else hard
    # On macOS, cap the limit at the kernel's per-process maximum, which getrlimit does not reveal. Some macOS versions
    # reject a higher limit. Other versions accept it but still enforce the maximum, so clients could use up the
    # descriptors that are reserved for the log.
    if sys.platform == "darwin" and (enforced := _macos_descriptors_max()):
        wanted = min(wanted, enforced)
        if soft > wanted:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    while wanted > soft:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except (ValueError, OSError):
            wanted //= 2
        else:
            return


def _macos_descriptors_max() -> int:
    """Return ``kern.maxfilesperproc``, or 0 if it cannot be read."""
    import ctypes

    value = ctypes.c_int()
    size = ctypes.c_size_t(ctypes.sizeof(value))
    if sysctl := getattr(ctypes.CDLL(None), "sysctlbyname", None):
        sysctl(b"kern.maxfilesperproc", ctypes.pointer(value), ctypes.pointer(size), None, ctypes.c_size_t(0))
    return value.value


async def serve(config: Config) -> signal.Signals | None:
    """Run a node until it receives SIGINT or SIGTERM, or stops on its own.

    Returns:
        The signal that stopped it, if any.

    Raises:
        StartupError: The node failed to start or hit a fatal error.
    """
    loop = asyncio.get_running_loop()
    # Install the handler before the slow imports below, because an unhandled SIGHUP would end the process.
    if os.name == "posix":
        loop.add_signal_handler(signal.SIGHUP, reopen_log_files)

    from kvserver.server import Server

    stop: asyncio.Future[signal.Signals] = loop.create_future()

    def stop_by(received: signal.Signals) -> None:
        if not stop.done():
            log.info("received signal; shutting down", extra={"signal": received.name})
            stop.set_result(received)

    on_stop_signals(stop_by)
    server = Server(config)
    console: ConsoleProcess | None = None

    async def work() -> None:
        nonlocal console
        await server.start()
        freeze_heap()
        notify_ready()
        if config.console:
            from kvserver.commands.console import console_of

            try:
                console = console_of(server.config, server.client_urls)
            except StartupError as error:
                log.error(str(error))
            else:
                address = await console.start()
                if address is not None:
                    log.info("serving the console", extra={"address": address})
        await server.wait_closed()

    # Run in a task, so that a signal also stops a member that is still waiting for its peers.
    working = loop.create_task(work())
    try:
        await asyncio.wait((stop, working), return_when=asyncio.FIRST_COMPLETED)
        if working.done():
            working.result()
        working.cancel()
        await asyncio.wait((working,))
    finally:
        if console is not None:
            await console.stop()
        await server.stop()
    log.info("closed the node", extra={"member": config.name})
    return stop.result() if stop.done() else None


def _end_by(received: signal.Signals) -> int:
    """Re-raise the signal that stopped the node, as etcd does, so that the parent process sees the cause."""
    logging.shutdown()
    if os.name != "posix" or os.getpid() == 1:
        return 0
    signal.signal(received, signal.SIG_DFL)
    os.kill(os.getpid(), received)
    return 128 + received


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command.

    Args:
        argv: The arguments without the program name. Defaults to ``sys.argv[1:]``.

    Returns:
        The exit code.
    """
    arguments = list(sys.argv[1:] if argv is None else argv)
    if arguments[:1] == ["cluster"]:
        from kvserver.development import main as run_cluster

        return run_cluster(arguments[1:])
    if arguments[:1] in (["token"], ["restore"]):
        from kvserver.cluster.commands import main as run_command

        return run_command(arguments)
    if arguments[:1] == ["cert"]:
        from kvserver.commands.cert import main as run_cert

        return run_cert(arguments[1:])
    if arguments[:1] == ["salvage"]:
        from kvserver.commands.salvage import main as run_salvage

        return run_salvage(arguments[1:])
    if arguments[:1] == ["systemd-unit"]:
        from kvserver.commands.systemd_unit import main as print_unit

        return print_unit(arguments[1:])
    flags = {word.lstrip("-") for word in arguments if word.startswith("-")}
    if flags & {"h", "help"}:
        sys.stdout.write(help_text())
        return 0
    if flags & {"version", "version=true"}:
        sys.stdout.write(version_text())
        return 0
    try:
        config = Config.load(arguments, os.environ)
        set_up_logging(config.log_level, config.log_format, config.log_outputs)
    except UsageError as error:
        sys.stderr.write(f"{error}\n{_USAGE}")
        return EXIT_USAGE
    except StartupError as error:
        set_up_logging()
        log.critical("the server settings are invalid", extra={"error": str(error)})
        return EXIT_FAILURE
    shown = hide_in_arguments(arguments)
    log.info("running", extra={"arguments": shown, "kvserver-version": KVSERVER_VERSION, "etcd-version": ETCD_VERSION})
    for notice in (*platform_notices(), *config.notices):
        log.warning("%s", notice)
    if not config.data_dir:
        log.warning("--data-dir is not set; deriving it from --name", extra={"data-dir": str(config.data_path)})
    raise_descriptor_limit()
    if sys.stderr is not None and sys.stderr is sys.__stderr__:
        # Print the Python stacks to stderr if a C library crashes, as one may when memory runs out.
        faulthandler.enable()
    try:
        received = run_on_fastest_loop(serve(config))
    except MemberRemovedError as error:
        # A removed member exits with 0, as in etcd, so that a supervisor does not restart it.
        log.warning("the member is shutting down", extra={"reason": str(error)})
        return 0
    except (StartupError, OSError) as error:
        # An OSError is a problem with the environment, such as permissions or a full disk, so it is logged without a
        # traceback.
        log.critical("failed to start or keep running", extra={"error": str(error)})
        return EXIT_FAILURE
    except KeyboardInterrupt:
        return _end_by(signal.SIGINT)
    return 0 if received is None else _end_by(received)
