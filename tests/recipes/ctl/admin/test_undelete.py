"""``kvctl undelete``, ``snapshot get`` and ``snapshot diff``: on kvserver, on the newest etcd and on an old one."""

from __future__ import annotations

import asyncio
import io
import json
import os
import shlex
import signal
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from recipes import Client as AsyncClient
from recipes.ctl.cli import main
from recipes.ctl.core import progress
from recipes.ctl.operations.undelete import lost_keys, revision_times
from recipes.sync import Client, ConfigStore, Cron, Delete, Put, Queue, Topic
from recipes.testing import EmbeddedNode
from tests.support.etcd import GenuineEtcd, newest
from tests.support.platforms import not_on_windows
from tests.support.processes import refusing_port

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.one_server_suffices]


class Keyboard(io.BytesIO):
    """Says yes, after something has happened while the question stood."""

    def __init__(self, meanwhile: Callable[[], object]) -> None:
        super().__init__(b"y\r\n")
        self._meanwhile = meanwhile

    def readline(self, size: int | None = -1) -> bytes:
        self._meanwhile()
        return super().readline(size)


class Folder:
    """Keys of one test; ``@`` stands for their prefix in what is typed and printed."""

    def __init__(self, endpoint: str, prefix: str, kv: Client) -> None:
        self.endpoint, self.prefix, self.kv = endpoint, prefix, kv

    def kvctl(self, line: str, code: int = 0, stdin: io.BytesIO | None = None, screen: io.BytesIO | None = None) -> str:
        screen = screen or io.BytesIO()
        # Use forward slashes, because shlex would drop the backslashes of a Windows path.
        line = line.replace("@", self.prefix).replace(os.sep, "/")
        words = [*shlex.split(line), "--endpoints", self.endpoint, "--command-timeout=60s"]
        assert main([*words, "--dial-timeout=60s"], stdin or io.BytesIO(), screen, screen, {}) == code, (
            screen.getvalue()
        )
        return screen.getvalue().decode().replace(self.prefix, "@")

    def put(self, **values: str) -> int:
        return [self.kv.put(key, value).revision for key, value in values.items()][-1]

    def fill(self, count: int) -> None:
        for first in range(0, count, 50):
            self.kv.txn(then=[Put(f"k{n:04}", str(n)) for n in range(first, first + 50)])

    def wipe(self) -> int:
        return self.kv.delete("", prefix=True).revision

    def state(self) -> dict[str, str]:
        return {item.key: item.text for item in self.kv.range("", prefix=True)}


@pytest.fixture(scope="module", params=["kvserver", "etcd", "old etcd"])
def server(request: pytest.FixtureRequest) -> Iterator[EmbeddedNode | GenuineEtcd]:
    """A server that may be compacted; etcd takes smaller txns than usual."""
    release = newest() if request.param == "etcd" else None
    flags = ["--unsafe-no-fsync", "--max-txn-ops=50"]
    with EmbeddedNode() if request.param == "kvserver" else GenuineEtcd(release=release, args=flags) as started:
        yield started


@pytest.fixture
def folder(server: EmbeddedNode | GenuineEtcd, namespace: str) -> Iterator[Folder]:
    # Restart etcd if an earlier test has crashed it: 3.5.1 panics when a read-only txn is cancelled.
    if isinstance(server, GenuineEtcd) and server.returncode is not None:
        server.start()
    with Client(server.endpoint, namespace=namespace, timeout=60) as kv:
        yield Folder(server.endpoint, namespace, kv)


def test_undelete_previews_the_last_deletion_and_restores_it_after_confirmation(
    folder: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lost_keys, "FIRST_WINDOW_REVISIONS", 1)
    folder.put(a="1", b="2", meant="3")
    folder.kv.delete("meant")
    folder.wipe()
    folder.put(b="newer", c="1")
    folder.put(c="2")
    folder.kv.put("alive", "", lease=(lease := folder.kv.grant_lease(600)))
    folder.kv.revoke_lease(lease)
    folder.kvctl("put elsewhere 1")
    assert folder.kvctl("undelete @", 1).splitlines()[-5:] == [
        "1 key deleted, to be restored",
        '+ @a  "1"',
        "1 key kept, because written since (--overwrite reverts them)",
        "  @b",
        "Write 1 key? [y/N] Error: nothing was written: answer y, or use --yes",
    ]
    folder.kvctl("undelete @ --dry-run --yes")
    assert folder.state() == {"b": "newer", "c": "2"}
    folder.kvctl("undelete @", stdin=io.BytesIO(b"Y\n"))
    assert folder.state() == {"a": "1", "b": "newer", "c": "2"}
    assert "Nothing to bring back" in folder.kvctl("undelete @")


def test_kvctl_undelete_of_a_chosen_change_also_restores_the_values_it_overwrote(folder: Folder) -> None:
    folder.put(a="1", b="2", c="3")
    mistake = folder.kv.txn(then=[Put("a", "x"), Put("b", "x"), Delete("c")]).revision
    last = folder.put(b="newer")
    listed = json.loads(folder.kvctl("undelete @ --list --limit 2 -w json"))
    assert [(one["revision"], one["deleted"], one["overwritten"]) for one in listed] == [(last, 0, 1), (mistake, 1, 2)]
    folder.kvctl(f"undelete @ --change {mistake} -y")
    folder.put(c="typo")
    assert '~ @c\n    - "typo"\n    + "3"' in folder.kvctl("undelete @ --last-change -y")
    assert folder.state() == {"a": "1", "b": "newer", "c": "3"}


def test_undelete_reverts_the_whole_txn_of_the_last_deletion(folder: Folder) -> None:
    folder.put(a="1", b="2")
    folder.kv.txn(then=[Put("a", "x"), Delete("b")])
    folder.kvctl("undelete @ -y")
    assert folder.state() == {"a": "1", "b": "2"}


def test_kvctl_undelete_ignores_routine_deletions_by_queues_topics_and_cron_jobs(folder: Folder) -> None:
    queue, topic = Queue(folder.kv, "mail", retry_delay=0), Topic(folder.kv, "orders")
    queue.put("lost")
    mistake = folder.wipe()
    queue.put("sent")
    with queue.consumer(ttl=600) as jobs:
        jobs.claim(timeout=60).nack("not now")
        jobs.claim(timeout=60).ack()
    offset = topic.publish("handled")
    with topic.consume("billing", shards=1, ttl=600) as deliveries:
        deliveries.next(timeout=60).ack()
    assert topic.trim(through=offset) == 1
    with Cron(folder.kv, "report", 3600, late=3600, retry=True) as cron:
        cron.next(timeout=60)
        cron.done()
    assert [one["revision"] for one in json.loads(folder.kvctl("undelete @ --list --limit 1 -w json"))] == [mistake]
    folder.kvctl("undelete @ -y")
    assert [item.text for item in folder.kv.range("queues/mail/ready/", prefix=True)] == ["lost"]


def test_undelete_restores_topic_messages_and_config_versions_in_order(folder: Folder) -> None:
    topic, store = Topic(folder.kv, "orders"), ConfigStore(folder.kv, "app")
    for number in range(6):
        topic.publish(str(number))
        store.publish(json.dumps({"size": number}), why=str(number))
    folder.wipe()
    folder.kvctl("undelete @ -y")
    messages, history = topic.messages(), store.history()
    assert ["".join(one.text for one in messages), "".join(one.why for one in history)] == ["012345", "543210"]
    assert len({one.offset for one in messages}) == len({one.version for one in history}) == 6
    assert store.current().why == "5"


def test_undelete_reports_an_oversized_key_and_restores_the_rest(folder: Folder) -> None:
    large = "a" * 1000
    folder.put(**{large: "x" * (3 * 2**19 - 1500)}, b="2")
    folder.wipe()
    assert f"too large for a txn (raise the members' --max-request-bytes): @{large}" in folder.kvctl("undelete @ -y", 1)
    assert folder.state() == {"b": "2"}


@pytest.mark.parametrize("source", ["history", "file"])
def test_undelete_skips_expired_leases_and_keeps_newer_values_by_default(
    folder: Folder, source: str, tmp_path: Path
) -> None:
    kv = folder.kv
    living, ended = kv.grant_lease(600), kv.grant_lease(600)
    for key in ("living", f"lock/{living:x}", "queues/q/claims/1"):
        kv.put(key, "", lease=living)
    kv.put("ended", "", lease=ended)
    origin = f"--rev {folder.put(a='1', b='2')}"
    if source == "file":
        origin = f"--from {tmp_path}/b.db"
        folder.kvctl(f"snapshot save {tmp_path}/b.db")
    folder.wipe()
    kv.revoke_lease(ended)
    folder.put(b="newer", c="new")
    assert "the lease has expired\n  @ended\n2 keys skipped, because a lock" in folder.kvctl(f"undelete @ {origin} -y")
    assert folder.state() == {"a": "1", "b": "newer", "c": "new", "living": ""}
    kv.revoke_lease(living)
    folder.kvctl(f"undelete @ {origin} -y --overwrite")
    assert folder.state() == {"a": "1", "b": "2", "c": "new"}


def test_undelete_does_not_overwrite_keys_changed_during_the_prompt(folder: Folder) -> None:
    folder.kv.put("leased", "", lease=(lease := folder.kv.grant_lease(600)))
    revision = folder.put(a="1", b="2", c="3", d="4")
    folder.wipe()
    folder.put(c="shown")
    keyboard = Keyboard(lambda: (folder.put(a="theirs", c="theirs", d="4"), folder.kv.revoke_lease(lease)))
    assert "3 keys skipped" in folder.kvctl(f"undelete @ --rev {revision} --overwrite", 1, keyboard)
    assert folder.state() == {"a": "theirs", "b": "2", "c": "theirs", "d": "4"}


def test_undelete_shows_progress_and_can_resume_after_ctrl_c(folder: Folder, monkeypatch: pytest.MonkeyPatch) -> None:
    class Screen(io.BytesIO):
        def write(self, text: bytes) -> int:
            if text == b"brought back 128 of 402 keys\n":
                signal.raise_signal(signal.SIGINT)
            return super().write(text)

    monkeypatch.setattr(progress, "DELAY_SECONDS", 0)
    folder.fill(400)
    folder.put(x="x" * 900_000, y="y" * 900_000)
    whole = folder.state()
    revision = folder.wipe()
    # Install the default handler, because a test run in the background inherits an ignored SIGINT.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        said = folder.kvctl("undelete @ --last-change -y", 130, screen=Screen())
    finally:
        signal.signal(signal.SIGINT, before)
    assert f"resume with: kvctl undelete @ --change {revision} --endpoints={folder.endpoint}\n" in said
    assert 128 <= len(folder.state()) <= 256
    folder.kvctl(said.partition("resume with: kvctl ")[2].splitlines()[0] + " -y")
    assert folder.state() == whole


def test_undelete_reports_compacted_history_and_uses_what_remains(folder: Folder) -> None:
    revision = folder.put(a="1")
    folder.kv.compact(folder.wipe())
    for flags in ("", "--last-change", f"--rev {revision}", f"--change {revision + 1}"):
        assert "is compacted: restore from a backup" in folder.kvctl(f"undelete @ -y {flags}", 1)
    assert "in the future" in folder.kvctl(f"undelete @ -y --rev {revision + 9}", 1)
    folder.kv.compact(folder.put(b="2"))
    folder.wipe()
    folder.kvctl("undelete @ -y")
    assert folder.state() == {"b": "2"}


def test_snapshot_get_and_diff_read_a_backup_unless_it_is_damaged(folder: Folder, tmp_path: Path) -> None:
    old, new = tmp_path / "old.db", tmp_path / "new.db"
    revision = folder.put(a="0")
    folder.put(a="1", b="precious", c="3")
    folder.kvctl(f"snapshot save {old}")
    offline = Folder(f"127.0.0.1:{refusing_port()}", folder.prefix, folder.kv)
    for flags in ("@a", "@none", f"@a --rev {revision}", "@a @c --keys-only", "@ --prefix --order DESCEND --limit 2"):
        assert offline.kvctl(f"snapshot get {old} {flags}") == folder.kvctl(f"get {flags}")
    assert "has the revisions" in offline.kvctl(f"snapshot get {old} @a --rev {revision + 9}", 1)
    folder.kv.txn(then=[Put("a", "x"), Delete("b"), Put("d", "")])
    difference = folder.kvctl(f"snapshot diff {old} @")
    assert difference.splitlines()[:-1] == ["~ @a", '    - "1"', '    + "x"', '- @b  "precious"', '+ @d  ""']
    assert "1 deleted, 1 changed, 1 new, 1 same" in difference
    folder.kvctl(f"snapshot save {new}")
    assert offline.kvctl(f"snapshot diff {old} @ --to {new}") == difference
    data = old.read_bytes()
    for cause, spoiled in {
        "corrupt": data.replace(b"precious", b"spurious"),
        "truncated": data[:-99],
        "empty": b"",
    }.items():
        old.write_bytes(spoiled)
        assert cause in folder.kvctl(f"undelete @ --from {old} -y", 1).replace(old.as_posix(), "")
    assert "b" not in folder.state()


def test_kvctl_undelete_to_a_point_in_time_works_on_kvserver_and_is_rejected_on_etcd(
    folder: Folder, server: object
) -> None:
    revision = folder.put(a="1")
    if isinstance(server, GenuineEtcd):
        assert "does not record revision times" in folder.kvctl("undelete @ --before 1s -y", 1)
        return

    async def moment_between_sightings() -> str:
        async with AsyncClient(folder.endpoint, timeout=60) as kv:
            while True:
                first = (await revision_times.times_of(kv, [revision]))[revision].later.unix_ms
                located = await revision_times.locate(kv, moment := (first + 2) / 1000)
                if any(one.earlier.revision == revision and one.later != located.present for one in located.of_moment):
                    return datetime.fromtimestamp(moment, UTC).isoformat()
                await asyncio.sleep(0.1)

    moment = asyncio.run(moment_between_sightings())
    folder.wipe()
    assert "in the future" in folder.kvctl("undelete @ --before '2999-01-01 12:00' -y", 1)
    assert "times start at revision" in folder.kvctl("undelete @ --before 100h -y", 1)
    assert "expected a time like" in folder.kvctl("undelete @ --before yesterday -y", 128)
    assert folder.state() == {}
    folder.kvctl(f"undelete @ --before {moment} -y")
    assert folder.state() == {"a": "1"}


def test_undelete_needs_access_only_to_the_prefix_and_asks_for_the_password_once() -> None:
    with EmbeddedNode() as node, Client(node.endpoint, namespace="app/", timeout=60) as kv:
        folder = Folder(node.endpoint, "app/", kv)
        folder.put(a="1")
        folder.wipe()
        for line in ("user add root:r", "user add ann:a", "role add app", "user grant-role ann app"):
            folder.kvctl(line)
        folder.kvctl("role grant-permission app readwrite @ --prefix")
        folder.kvctl("auth enable")
        assert "permission denied" in folder.kvctl("undelete '' --user ann:a -y", 1)
        assert "Brought back 1 key" in folder.kvctl("undelete @ --user ann", stdin=io.BytesIO(b"a\ny\n"))


@pytest.mark.parametrize("line", ["", "a b", "a --rev 0", "a --from ''", "a --before ''", "a --rev 3 --last-change"])
def test_undelete_exits_with_a_usage_error_on_invalid_arguments(line: str) -> None:
    assert (
        main(
            ["undelete", *shlex.split(line), f"--endpoints=127.0.0.1:{refusing_port()}"],
            io.BytesIO(),
            io.BytesIO(),
            io.BytesIO(),
            {},
        )
        == 128
    )


@not_on_windows("cannot change the time zone of a process")
def test_point_in_time_parser_rejects_an_ambiguous_or_nonexistent_local_time(request: pytest.FixtureRequest) -> None:
    request.addfinalizer(time.tzset)
    evening = datetime(2026, 7, 1, 20, tzinfo=UTC).timestamp()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        assert revision_times.parse_moment("21:00", evening) == evening - 3600
        for text, cause in {
            "2026-10-25 02:30": r"02:30:00\+02:00' or .*02:30:00\+01:00",
            "2026-03-29 02:30": "does not exist",
            "2:05": "02:05 or 14:05",
            "25:00": "hour must be",
            "2026-07-01": "expected a time",
        }.items():
            with pytest.raises(ValueError, match=cause):
                revision_times.parse_moment(text, evening)
