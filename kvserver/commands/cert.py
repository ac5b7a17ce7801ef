"""``kvserver cert``: manage private CAs for members and clients, and the certificates they issue.

$ kvserver cert init certs
$ kvserver cert member certs m1 10.0.0.1
$ kvserver cert client certs deploy
$ kvserver cert revoke certs deploy
$ kvserver cert list certs

Without the directory, ``client``, ``revoke`` and ``list`` use the running cluster's built-in CAs.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from kvserver.cluster import commands
from kvserver.errors import KvError, StartupError
from kvserver.security.cert_directory import AUTHORITY_DAYS, CERTIFICATE_DAYS, CertDirectory, listing
from kvserver.security.settings import client_environment, shell_exports


def parser() -> argparse.ArgumentParser:
    """Return the command's argument parser."""
    command = argparse.ArgumentParser(
        prog="kvserver cert",
        description="Manage the certificates of a secure cluster: create two CAs once, then one certificate per member "
        "and client. A cluster started with --join has built-in CAs: on a member's machine, 'client NAME', "
        "'revoke NAME' and 'list' need no DIR.",
        epilog="The directory holds the CA keys. Keep it on a machine that only you can access.",
    )
    steps = command.add_subparsers(dest="step", required=True, metavar="STEP")

    def add(name: str, text: str, *, issues: bool = True) -> argparse.ArgumentParser:
        step = steps.add_parser(name, help=text, description=text[0].upper() + text[1:] + ".")
        if name in ("client", "revoke", "list"):
            step.add_argument(
                "directory",
                type=Path,
                metavar="DIR",
                nargs="?",
                help="the CA directory (default: use the cluster's built-in CAs)",
            )
        else:
            step.add_argument("directory", type=Path, metavar="DIR", help="the CA directory")
        if name not in ("init", "member"):
            commands.add_member_flags(step)
        if issues:
            step.add_argument(
                "--days",
                type=_days,
                help="validity in days (default: 397; members 367 to 397, to stagger expiry; CAs 3650)",
            )
        return step

    add("init", "create the member CA and the client CA")
    member = add("member", "issue or renew a member certificate")
    member.add_argument("name", metavar="NAME", help="the member's name")
    member.add_argument(
        "hosts", metavar="HOST", nargs="*", help="its host names and addresses (on renewal, default: unchanged)"
    )
    client = add("client", "issue or renew a client certificate")
    client.add_argument("name", metavar="NAME", help="the client's name, which is also its user name")
    client.add_argument(
        "--no-user",
        action="store_true",
        help="omit the user name: the client logs in with a password, as the JSON gateway requires",
    )
    client.add_argument(
        "--out", metavar="FOLDER", help="output directory for a cluster-signed certificate (default: NAME)"
    )
    revoke = add("revoke", "revoke all certificates of a client or member", issues=False)
    revoke.add_argument("name", metavar="NAME", help="its name; clients/NAME or members/NAME if there are both")
    add("list", "show when the CAs and the latest certificate of each holder expire", issues=False)
    add("save", "export a cluster's built-in CAs, which backups do not include", issues=False)
    add("restore", "import CAs from 'save' or 'init' into a running cluster", issues=False)
    return command


def _days(text: str) -> int:
    if not text.isdecimal() or not 0 < int(text) <= 36500:
        raise argparse.ArgumentTypeError(f"expected a number of days, found {text}")
    return int(text)


def _run(options: argparse.Namespace) -> str:
    """Run the subcommand and return its output."""
    if options.directory is None or options.step in ("save", "restore"):
        return commands.cert(options)
    if any(vars(options).get(name) for name in ("data_dir", "peer_address", "out")):
        raise StartupError("--data-dir, --peer-address and --out are for a cluster's built-in CAs: omit DIR")
    directory = CertDirectory(options.directory)
    if options.step == "init":
        directory.create(options.days or AUTHORITY_DAYS)
        return (
            f"{directory.path} has a CA for members and one for clients. Keep it secret.\n"
            f"Next, for each member: kvserver cert member {directory.path} NAME HOST\n"
        )
    if options.step == "list":
        return listing(directory.listed(), time.time())
    if options.step == "revoke":
        folder, revoked = directory.revoke(options.name)
        return (
            f"All certificates of {folder} are revoked. Copy the list to the folder of each member:\n"
            f"  scp {revoked} MACHINE:FOLDER/\n"
            "No restart is needed: its connections are closed, and new ones are refused.\n"
        )
    if options.step == "member":
        days = options.days or directory.days_apart(options.name)
        folder = directory.member(options.name, options.hosts, days)
        return (
            f"{folder} is for the machine of {options.name} alone. Copy it there, and start the node with\n"
            f"  --cert-dir={folder.name} and URLs that begin with https://\n"
            f"To renew it within {days} days, repeat the command without hosts, and copy it again.\n"
        )
    folder = directory.client(options.name, options.days or CERTIFICATE_DAYS, names_user=not options.no_user)
    exports = shell_exports(client_environment(folder))
    return f"{folder} is for {options.name} alone. etcdctl and kvctl use it with\n{exports}"


def main(arguments: Sequence[str]) -> int:
    """Run the command with the arguments after ``cert``; return the exit code."""
    command = parser()
    options, rest = command.parse_known_args(arguments)
    if options.directory is None and "name" in options and len(rest) == 1 and not rest[0].startswith("-"):
        # If a flag stands between DIR and NAME, argparse takes DIR for the name and leaves NAME unparsed. Correct that.
        options.directory, options.name = Path(options.name), rest.pop()
    if rest:
        command.error(f"unrecognized arguments: {' '.join(rest)}")
    try:
        sys.stdout.write(_run(options))
    except (StartupError, KvError, OSError) as error:
        sys.stderr.write(f"kvserver cert: {error}\n")
        return 1
    return 0
