"""What the programs do while they are traced, and what must hold after a power loss.

The campaign runs this module under strace, with a scenario's name, the workspace's directory and its ports.
"""

from __future__ import annotations

import fcntl
import json
import os
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from kvserver import limits
from kvserver.storage import OsFileSystem
from kvserver.system.embedded_files import IDLE_VARIABLE
from tests.campaigns.power_loss.member import Member, check_writes, encode, write_promise
from tests.campaigns.power_loss.workspace import SECONDS_MAX, Promise, Workspace
from tests.support.waiting import until

RESTORED = Promise("the restore has finished")
SAVED = Promise("a backup is saved")
FORMED = Promise("the cluster has formed")


class Scenario(NamedTuple):
    """``work`` runs once under strace. ``check`` runs on each image, with the promises made before its power loss."""

    work: Callable[[], None]
    check: Callable[[set[Promise], Random], None]


def single(workspace: Workspace, *, has_wal_dir: bool = False) -> Scenario:
    """The first start, writes, new log segments, snapshots, compactions, a defragment, and a start on a torn log."""
    member = Member(workspace, *_wal_flags(workspace, has_wal_dir))

    def work() -> None:
        member.start().put(10, 10, 600, 5000)
        member.fill_log(9)
        member.call("maintenance/defragment")
        member.put(10)
        member.kill()
        with max(workspace.disk.rglob("*.wal")).open("r+b") as segment:
            # Append the first bytes of a frame, as an earlier power loss could have left them.
            os.fsync(segment)
            os.pwrite(segment.fileno(), b"KVWL", len(segment.read().rstrip(b"\0")))
        member.start().put(10, 2000)

    return Scenario(work, lambda promised, rng: member.start().check(promised))


def restore(workspace: Workspace, *, has_wal_dir: bool = False, is_volume: bool = False) -> Scenario:
    """``kvctl snapshot restore`` and the first start. The operator repeats a restore that did not finish."""
    flags = _wal_flags(workspace, has_wal_dir)
    member = Member(workspace, *flags)
    backup = workspace.home / "backup.db"
    command = ("kvctl", "snapshot", "restore", str(backup), f"--data-dir={member.data_dir}", *flags)

    def work() -> None:
        _make_backup(workspace, backup)
        if is_volume:
            OsFileSystem().mkdir(str(member.data_dir / "lost+found"))
        workspace.run(*command)
        workspace.record(RESTORED)
        member.start().put(10)

    def check(promised: set[Promise], rng: Random) -> None:
        if RESTORED not in promised and not (member.data_dir / "member").exists():
            workspace.run(*command)
        member.start().check(promised)

    return Scenario(work, check)


def initial_snapshot(workspace: Workspace) -> Scenario:
    """The first start with ``--initial-snapshot``."""
    backup = workspace.home / "backup.db"
    member = Member(workspace, f"--initial-snapshot={backup}")

    def work() -> None:
        _make_backup(workspace, backup)
        member.start().put(10)

    return Scenario(work, lambda promised, rng: member.start().check(promised))


def snapshot_save(workspace: Workspace) -> Scenario:
    """``kvctl snapshot save`` creates a backup, and then replaces it."""

    def work() -> None:
        source = _start_source(workspace)
        for _ in range(2):
            source.save_backup(workspace.disk / "backup.db")
            workspace.record(SAVED)

    return Scenario(work, partial(_check_backups, workspace))


def scheduled_backups(workspace: Workspace) -> Scenario:
    """A member creates its backup directory, and deletes each backup after it has saved the next."""

    def count_backups() -> int:
        return workspace.output.read_text().count("created and verified backup")

    def work() -> None:
        _start_source(workspace, f"--backup-dir={workspace.disk}/backups", "--backup-interval=1s", "--backup-keep=1")
        until(count_backups)
        workspace.record(SAVED)
        until(lambda: count_backups() >= 3)

    return Scenario(work, partial(_check_backups, workspace))


def cluster(workspace: Workspace) -> Scenario:
    """A static cluster forms. A follower installs a snapshot, and is then needed for the quorum."""
    urls = [f"http://127.0.0.1:{port + 1}" for port in workspace.ports]
    listed = "--initial-cluster=" + ",".join(f"m{number}={url}" for number, url in enumerate(urls))
    members = [
        Member(workspace, f"--name=m{number}", listed, f"--initial-advertise-peer-urls={url}", number=number)
        for number, url in enumerate(urls)
    ]

    def work() -> None:
        first, second, third = members
        _form(workspace, members)
        third.kill()
        first.fill_log(2)
        third.start().put(10)
        assert "installed the received snapshot" in workspace.output.read_text()
        second.kill()
        first.put(10, 2000)

    return Scenario(work, partial(_check_cluster, members))


def force(workspace: Workspace) -> Scenario:
    """One of two members is lost, and the other starts with ``--force-new-cluster``, again after the power loss."""
    urls = [f"http://127.0.0.1:{port + 1}" for port in workspace.ports]
    listed = f"--initial-cluster=m0={urls[0]},m1={urls[1]}"
    flags = [(f"--name=m{number}", listed, f"--initial-advertise-peer-urls={urls[number]}") for number in (0, 1)]
    members = [Member(workspace, *flags[0]), Member(workspace, *flags[1], number=1, data_dir=workspace.home / "lost")]
    forced = Member(workspace, *flags[0], "--force-new-cluster")

    def work() -> None:
        _form(workspace, members)
        for member in members:
            member.kill()
        forced.start().call("kv/put", key=encode(b"forced"))

    def check(promised: set[Promise], rng: Random) -> None:
        if FORMED in promised:
            forced.start().check(promised)
            revision = forced.call("kv/range", key=encode(b"k"))["header"]["revision"]
            assert int(revision) > limits.RESTORE_BUMP_REVISIONS, "the force has not raised the revision"

    return Scenario(work, check)


def join(workspace: Workspace, *, is_restore: bool = False) -> Scenario:
    """Three machines bootstrap with ``--join`` and create their certificates, optionally after ``kvserver restore``."""
    token = workspace.home / "token"
    backup = workspace.home / "backup.db"
    listed = ",".join(f"127.0.0.1:{port + 1}" for port in workspace.ports)
    members = [Member(workspace, "--join", listed, f"--token-file={token}", number=number) for number in range(3)]

    def restore_remaining(promised: set[Promise]) -> None:
        for member in members:
            restored = Promise(f"{member.data_dir.name} has the backup")
            if restored not in promised:
                workspace.run("kvserver", "restore", str(backup), f"--data-dir={member.data_dir}")
                workspace.record(restored)

    def work() -> None:
        command = [sys.executable, "-m", "kvserver", "token", "create", "--new"]
        token.write_bytes(subprocess.run(command, capture_output=True, check=True).stdout)
        if is_restore:
            _make_backup(workspace, backup)
            restore_remaining(set())
        _form(workspace, members)

    def check(promised: set[Promise], rng: Random) -> None:
        if is_restore:
            restore_remaining(promised)
        _check_cluster(members, promised, rng)

    return Scenario(work, check)


def embedded(workspace: Workspace) -> Scenario:
    """Commands write leased keys to an embedded store, which starts and exits for each of them."""
    os.environ[IDLE_VARIABLE] = "0.05"
    data_dir = workspace.disk / "app" / "data"
    flags = ("--write-out=json", f"--endpoints=embedded:{data_dir}", f"--command-timeout={SECONDS_MAX}s")

    def kvctl(*words: str) -> dict[str, Any]:
        workspace.run("kvctl", *words, *flags)
        return json.loads(workspace.last_line())

    def wait_for_exit() -> None:
        with (data_dir / "embedded" / "server.lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)

    def work() -> None:
        for key in ("k1", "k2"):
            lease_id = kvctl("lease", "grant", "36000")["ID"]
            revision = kvctl("put", key, "v", f"--lease={lease_id:x}")["header"]["revision"]
            workspace.record(write_promise(encode(key.encode()), encode(b"v"), revision))
            wait_for_exit()

    def check(promised: set[Promise], rng: Random) -> None:
        # If nothing was acknowledged, the store may not exist. Write first, because a read does not create a missing
        # store.
        if not promised:
            kvctl("put", "writable", "")
        response = kvctl("get", "k", "--prefix")
        wait_for_exit()
        check_writes(response, promised)

    return Scenario(work, check)


def _wal_flags(workspace: Workspace, has_wal_dir: bool) -> list[str]:
    return [f"--wal-dir={workspace.disk}/fast/wal"] if has_wal_dir else []


def _start_source(workspace: Workspace, *flags: str) -> Member:
    """Start a member to take backups from. Its own data does not lose power."""
    source = Member(workspace, *flags, data_dir=workspace.home / "source").start()
    source.put(10, 3000, 10)
    return source


def _make_backup(workspace: Workspace, path: Path) -> None:
    source = _start_source(workspace)
    source.save_backup(path)
    source.kill()


def _check_backups(workspace: Workspace, promised: set[Promise], rng: Random) -> None:
    """Check that a backup exists once one was reported, and that each file with a final name is intact."""
    backups = list(workspace.disk.rglob("*.db"))
    assert backups or SAVED not in promised, "the reported backup is missing"
    for path in backups:
        workspace.run("kvctl", "snapshot", "status", str(path))


def _form(workspace: Workspace, members: list[Member]) -> None:
    for member in members:
        member.start()
    for member in members:
        member.put(10)
    workspace.record(FORMED)


def _check_cluster(members: list[Member], promised: set[Promise], rng: Random) -> None:
    """Check that two random members together have every write, and that the third catches up."""
    shuffled = rng.sample(members, len(members))
    groups = [shuffled[:2], shuffled[2:]] if FORMED in promised else [shuffled]
    for group in groups:
        for member in group:
            member.start()
        for member in group:
            member.check(promised)
    for member in members:
        assert not any(member.data_dir.glob("replaced-*")), "a member has discarded its data"


SCENARIOS: dict[str, Callable[[Workspace], Scenario]] = {
    "single": single,
    "single-wal-dir": partial(single, has_wal_dir=True),
    "restore": restore,
    "restore-volume": partial(restore, is_volume=True),
    "restore-wal-dir": partial(restore, has_wal_dir=True),
    "initial-snapshot": initial_snapshot,
    "snapshot-save": snapshot_save,
    "scheduled-backups": scheduled_backups,
    "cluster": cluster,
    "force": force,
    "join": join,
    "join-restore": partial(join, is_restore=True),
    "embedded": embedded,
}


def _work(name: str, home: str, *ports: str) -> None:
    workspace = Workspace(Path(home), list(map(int, ports)), is_traced=True)
    try:
        SCENARIOS[name](workspace).work()
    finally:
        workspace.kill_all()


if __name__ == "__main__":
    _work(*sys.argv[1:])
