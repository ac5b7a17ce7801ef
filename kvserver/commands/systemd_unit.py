"""``kvserver systemd-unit``: print a systemd unit for a node.

The unit runs the executable that generated it. Per-machine settings belong in the environment file. The node can write
only to its state directory and the paths named by the flags. Flags become environment variables in the unit, because
the environment file can override a variable, whereas a variable that duplicates a flag is an error.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from kvserver.config.flag_parsing import LOG_STREAMS, Given, parse_words
from kvserver.config.sources import PORT_FLAG, read_arguments, read_texts
from kvserver.errors import ConfigError

USAGE = """\
Usage: kvserver systemd-unit [flags of the node]

Print a systemd unit that runs kvserver with these flags. The node can write to /var/lib/kvserver and to the paths in
--data-dir, --wal-dir, --backup-dir and --log-outputs, set here or in a --config-file. These directories must exist and
be owned by the user kvserver. Also pass certificate flags if the files are under /home, /root or /tmp.
"""

STATE_DIRECTORY = "/var/lib/kvserver"
_WRITTEN = ("data-dir", "wal-dir", "backup-dir")


UNIT = """\
[Unit]
Description=kvserver, an etcd v3 compatible key-value store
After=network-online.target
Wants=network-online.target
{mounts}
[Service]
Type=notify
User=kvserver
StateDirectory=kvserver
StateDirectoryMode=0700
{variables}EnvironmentFile=/etc/kvserver.env
ExecStart={program}
ExecReload=kill -HUP $MAINPID
Restart=on-failure
RestartSec=5
# A member that waits for the others of its cluster has not failed.
TimeoutStartSec=infinity
LimitNOFILE=65536
UMask=0077
CapabilityBoundingSet=
NoNewPrivileges=yes
ProtectSystem=strict
{writable}ProtectHome={protect_home}
PrivateTmp={private_tmp}
PrivateDevices=yes
ProtectKernelTunables=yes
ProtectControlGroups=yes
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX

[Install]
WantedBy=multi-user.target
"""


def unit_text(arguments: Sequence[str] = ()) -> str:
    """Return the unit that runs this executable with the given flags.

    Raises:
        ConfigError: A flag is unknown, or a path is relative.
    """
    flags = read_arguments(arguments)
    if PORT_FLAG in flags:
        raise ConfigError("--port has no variable for a unit; use --listen-client-urls and --listen-peer-urls")
    program = Path(sys.argv[0]).absolute()
    command = [sys.executable, "-m", "kvserver"] if program.name == "__main__.py" else [str(program)]
    used = [program, Path(sys.executable), Path(sys.executable).resolve(), Path(__file__)]
    written = set()
    for text, where, is_written in _paths({**flags, **read_texts(arguments, {})[0]}):
        path = Path(text)
        if not path.is_absolute():
            raise ConfigError(f"{where}: {text} is relative, and systemd starts the node in /; use an absolute path")
        used += [path, path.resolve()]
        if is_written:
            written.add(path)
    variables = [f"ETCD_{name.upper().replace('-', '_')}={text}" for name, (text, _) in flags.items()]
    # The "-" prefix makes systemd ignore a missing directory, so that the node can report it clearly. Otherwise systemd
    # would fail with only "226/NAMESPACE".
    writable = [f"-{path}" for path in written if not path.is_relative_to(STATE_DIRECTORY)]
    return UNIT.format(
        program=" ".join(map(_word, command)),
        mounts=_lines("RequiresMountsFor", [str(path) for path in written]),
        variables=_lines("Environment", variables),
        writable=_lines("ReadWritePaths", writable),
        protect_home="read-only" if _any_below(used, "/home", "/root", "/run/user") else "yes",
        private_tmp="no" if _any_below(used, "/tmp", "/var/tmp") else "yes",
    )


def _paths(given: Given) -> Iterator[tuple[str, str, bool]]:
    """Yield each path in the settings, its source, and whether the node writes to it."""
    for name, (text, where) in given.items():
        if name == "log-outputs":
            for output in parse_words(text):
                if output not in LOG_STREAMS and not output.startswith("/dev/"):
                    yield output, where, False
                    # The log's directory must be writable, because log rotation replaces the file.
                    yield str(Path(output).parent), where, True
        elif name == "auth-token":
            yield from ((word.partition("=")[2], where, False) for word in parse_words(text) if "-key=" in word)
        elif text and name.endswith(("-dir", "-file", "initial-snapshot")):
            yield text, where, name in _WRITTEN


def _any_below(paths: Sequence[Path], *folders: str) -> bool:
    return any(path.is_relative_to(folder) for path in paths for folder in folders)


def _lines(setting: str, values: Sequence[str]) -> str:
    return "".join(f"{setting}={_word(value)}\n" for value in sorted(values))


def _word(text: str) -> str:
    """Quote a string as one word of a unit file."""
    if not text.isprintable():
        raise ConfigError(f"{text!r} cannot be used in a unit: it has a control character")
    escaped = text.replace("%", "%%").replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"' if any(character in text for character in " '\"\\") else escaped


def main(arguments: Sequence[str]) -> int:
    """Run ``kvserver systemd-unit``; return the exit code."""
    try:
        sys.stdout.write(USAGE if {"-h", "--help"} & set(arguments) else unit_text(arguments))
    except ConfigError as error:
        sys.stderr.write(f"{error}\n\n{USAGE}")
        return 2
    return 0
