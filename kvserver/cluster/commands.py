"""``kvserver token``, ``kvserver restore``, and the ``kvserver cert`` subcommands that a cluster executes.

They run on a member's machine and authenticate by proving that they can read its data directory. A client certificate
is not enough, because with authentication disabled any client could then make itself a member.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path

from kvserver.cluster.bootstrap import initial_state
from kvserver.cluster.bootstrap.cluster_dir import OPERATOR_URL, ClusterDir
from kvserver.cluster.bootstrap.join_channel import Json, NoResponseError, call
from kvserver.cluster.bootstrap.join_tokens import NO_AUTHORITY, JoinToken
from kvserver.cluster.ca import KEYS, MEMBERS_CA, SAVED, Authorities, fingerprint, only, read_files
from kvserver.cluster.pki.trust_ledger import UNRECORDED
from kvserver.config.join_flags import CLUSTER_FOLDER, join_url
from kvserver.config.options import DEFAULT_NAME
from kvserver.errors import KvError, StartupError
from kvserver.security.cert_directory import CERTIFICATE_DAYS, check_name
from kvserver.security.issuing import new_key, public_key_of, replace_file
from kvserver.security.settings import client_environment, shell_exports

_DEFAULT_DATA = Path(f"{DEFAULT_NAME}.etcd")


def add_member_flags(command: argparse.ArgumentParser) -> None:
    """Add the flags that select the local member for a command."""
    command.add_argument(
        "--data-dir", type=Path, help="data directory of a local member (default: from admin.env or ETCD_DATA_DIR)"
    )
    command.add_argument(
        "--peer-address",
        metavar="HOST:PORT",
        help="the member's peer address; needed once, with --initial-cluster (default: 127.0.0.1:2380)",
    )


def _data_path(options: argparse.Namespace) -> Path | None:
    """Return the data directory from the flags or the environment, or None if no member is found."""
    if options.data_dir:
        return Path(options.data_dir)
    folder = Path(os.environ.get("ETCDCTL_CERT", "")).parent
    if folder.match(CLUSTER_FOLDER):
        return folder.parent.parent
    if named := _named_by_environment():
        return named if (named / "member" / "snap").exists() else None
    return _DEFAULT_DATA if (_DEFAULT_DATA / CLUSTER_FOLDER / OPERATOR_URL).exists() else None


def _named_by_environment() -> Path | None:
    text = os.environ.get("KVSERVER_DATA_DIR") or os.environ.get("ETCD_DATA_DIR")
    return Path(text) if text else None


class LocalMember:
    """A client for the local member that a command targets.

    Raises:
        StartupError: There is no such member.
    """

    def __init__(self, options: argparse.Namespace) -> None:
        path = _data_path(options)
        if path is None or not (path / "member" / "snap").exists():
            raise StartupError(
                f"{f'{path} contains no member data' if path else 'no member specified'}: run this on a member's "
                "machine, with its --data-dir or after 'source admin.env'"
            )
        self.home = ClusterDir(path)
        self._url = join_url(options.peer_address or self.home.read(OPERATOR_URL).get(OPERATOR_URL, "127.0.0.1"))

    def ask(self, what: str, **fields: object) -> Json:
        """Send a request to the member and return its response. Raises ``KvError`` on failure."""
        request = {"ask": what, **fields}
        try:
            return asyncio.run(call(self._url, self.home.operator_token(), request, is_only_attempt=True))
        except NoResponseError as error:
            raise NoResponseError(
                f"the member of {self.home.data_path} does not respond at {error}. It must be running this "
                "release; if it listens elsewhere, set --peer-address. 'kvserver token create --new' needs "
                "no member"
            ) from error


def token_parser() -> argparse.ArgumentParser:
    """Return the argument parser of ``kvserver token``."""
    command = argparse.ArgumentParser(
        prog="kvserver token",
        description="Manage the tokens that machines use to bootstrap and join a cluster.",
        epilog="A token grants access to all data and a vote. Protect it like a password.",
    )
    steps = command.add_subparsers(dest="step", required=True, metavar="STEP")
    for name, text in (
        ("create", "print a token for the local member's cluster, or for a new cluster if there is none"),
        ("list", "list the IDs of the valid tokens"),
        ("rotate", "print a new token, and revoke all others"),
        ("revoke", "revoke a token; members that joined with it stay"),
    ):
        add_member_flags(steps.add_parser(name, help=text, description=f"{text[0].upper()}{text[1:]}."))
    steps.choices["create"].add_argument("--new", action="store_true", help="create a token for a new cluster")
    steps.choices["revoke"].add_argument("id", metavar="ID", help="the token ID from 'kvserver token list'")
    return command


def _token(options: argparse.Namespace) -> None:
    if options.step == "create" and (options.new or not (_data_path(options) or options.peer_address)):
        _print_token(
            JoinToken(int(time.time())), "can bootstrap a new cluster within a day; for a running one, pass --data-dir"
        )
        return
    member = LocalMember(options)
    if options.step == "revoke":
        member.ask("revoke token", id=options.id)
        print(f"Token {options.id} is revoked. Members that joined with it stay.")
        return
    cluster = member.ask("tokens")
    if options.step == "list":
        print(f"{'ID':14}CREATED")
        for token_id, created in cluster["tokens"].items():
            print(f"{token_id:14}{datetime.fromtimestamp(created, UTC):%Y-%m-%dT%H:%M:%SZ}")
        return
    token = JoinToken(int(time.time()), cluster["authority"] or NO_AUTHORITY)
    member.ask("add token", verifier=token.verifier().encode(), alone=options.step == "rotate")
    use = f"joins the cluster of {member.home.data_path}"
    if options.step == "rotate":
        use += ". All others are revoked: put it into each machine's --token-file; no restart is needed"
    if not (cluster["authority"] or cluster["plain_peers"]):
        use += ". New machines need certificates of their own, unless you run 'kvserver cert restore DIR'"
    _print_token(token, use)


def _print_token(token: JoinToken, use: str) -> None:
    print(token.text())
    print(f"Token {token.verifier().id} {use}.", file=sys.stderr)


def restore_parser() -> argparse.ArgumentParser:
    """Return the argument parser of ``kvserver restore``."""
    command = argparse.ArgumentParser(
        prog="kvserver restore",
        description="Restore a --join cluster from a backup. Run this on each machine in --join, before its server "
        "starts or while the server is waiting.",
    )
    command.add_argument(
        "backup", type=Path, metavar="BACKUP", help="the backup file; must be the same on all machines"
    )
    command.add_argument(
        "--data-dir", type=Path, help=f"the server's data directory (default: ETCD_DATA_DIR or {_DEFAULT_DATA})"
    )
    command.add_argument("--authorities", type=Path, metavar="DIR", help="the CA directory from 'kvserver cert save'")
    return command


def _restore(options: argparse.Namespace) -> None:
    home = ClusterDir(options.data_dir or _named_by_environment() or _DEFAULT_DATA)
    initial_state.stage(home, options.backup, options.authorities)
    print(f"{home.data_path} is ready. The cluster begins with the backup when all machines of --join have it and run.")
    if options.authorities is None:
        print("Without --authorities it creates new CAs: clients need new certificates from 'kvserver cert client'.")


def cert(options: argparse.Namespace) -> str:
    """Run a ``kvserver cert`` subcommand against the cluster and return its output."""
    member = LocalMember(options)
    if options.step == "client":
        return _client(member, options)
    if options.step == "revoke":
        answer = member.ask("revoke certificates", name=options.name)
        which, caveat = ("The known", f"{UNRECORDED}.\n") if answer.get("is_restored") else ("All", "")
        revoked = f"{which} certificates of {options.name} ({answer['count']}) are revoked"
        return f"{revoked}: within a second their connections are closed, and new ones are refused.\n{caveat}"
    if options.step == "list":
        return str(member.ask("list certificates")["table"])
    present = read_files(options.directory, SAVED)
    if options.step == "restore":
        Authorities(present)
        member.ask("restore authorities", files=present)
        return f"The cluster signs with the CAs of {options.directory}; its voters get the keys.\n"
    files = only(member.ask("save authorities")["files"], SAVED) | member.home.read(*KEYS)
    if present and fingerprint(present) != fingerprint(files):
        raise StartupError(f"{options.directory} holds other CAs, which would be lost; choose another directory")
    _write(options.directory, files)
    return f"{options.directory} has the CAs and their keys. Keep it secret, and apart from the backups.\n"


def _client(member: LocalMember, options: argparse.Namespace) -> str:
    check_name(options.name)
    folder = Path(options.out or options.name).absolute()
    if read_files(folder, KEYS):
        raise StartupError(f"{folder} holds other CAs, which would be lost; choose another directory with --out")
    key = new_key()
    answer = member.ask(
        "sign client",
        key=public_key_of(key).decode(),
        name=options.name,
        days=options.days or CERTIFICATE_DAYS,
        names_user=not options.no_user,
    )
    _write(folder, {"client.key": key.decode(), **only(answer["files"], (MEMBERS_CA, "client.crt"))})
    variables = {"ETCDCTL_ENDPOINTS": ",".join(answer["endpoints"]), **client_environment(folder)}
    return f"{folder} is for {options.name} alone. etcdctl and kvctl use it with\n{shell_exports(variables)}"


def _write(folder: Path, files: Mapping[str, str]) -> None:
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    for name, text in files.items():
        replace_file(folder / name, text.encode(), 0o600 if name.endswith(".key") else 0o644)


_COMMANDS: dict[str, tuple[Callable[[], argparse.ArgumentParser], Callable[[argparse.Namespace], None]]] = {
    "token": (token_parser, _token),
    "restore": (restore_parser, _restore),
}


def main(arguments: Sequence[str]) -> int:
    """Run ``kvserver token`` or ``kvserver restore``, whose name is the first argument; return the exit code."""
    parser, run = _COMMANDS[arguments[0]]
    try:
        run(parser().parse_args(arguments[1:]))
    except (StartupError, KvError, OSError) as error:
        print(f"kvserver {arguments[0]}: {error}", file=sys.stderr)
        return 1
    return 0
