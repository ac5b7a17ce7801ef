"""``make-mirror``: between kvserver and genuine etcd, both ways, over interruptions and outages."""

from __future__ import annotations

import asyncio
import io
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from kvserver.errors import NoSpaceError, TooManyRequestsError
from recipes import Client, Delete, Put
from recipes.ctl.cli import main
from recipes.errors import client_error
from tests.support.etcd import GenuineEtcd, newest
from tests.support.processes import NodeProcess, ServerProcess
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.one_server_suffices]

PATIENCE_SECONDS = 30.0


@contextmanager
def mirror(source: ServerProcess, destination: ServerProcess, *flags: str) -> Iterator[subprocess.Popen[str]]:
    """Run a mirror as a process; interrupt it at the end."""
    command = [sys.executable, "-m", "recipes.ctl", f"--endpoints={source.endpoint}", "make-mirror", *flags]
    process = subprocess.Popen([*command, destination.endpoint], stderr=subprocess.PIPE, text=True)
    try:
        yield process
    finally:
        process.send_signal(signal.SIGINT)
        process.wait(PATIENCE_SECONDS)
        assert process.stderr is not None
        process.stderr.close()


async def content(kv: Client, prefix: str = "") -> dict[str, bytes]:
    return {item.key.removeprefix(prefix): item.value async for item in kv.scan(prefix)}


@pytest.mark.asyncio
@pytest.mark.processes
@pytest.mark.parametrize("way", ["to etcd", "from etcd"])
async def test_make_mirror_copies_all_keys_and_follows_changes(way: str) -> None:
    etcd = GenuineEtcd(release=newest(), args=["--unsafe-no-fsync"])
    node = NodeProcess()
    source, destination = (node, etcd) if way == "to etcd" else (etcd, node)
    with source, destination:
        async with Client(source.endpoint, timeout=30) as ours, Client(destination.endpoint, timeout=30) as theirs:
            for start in range(0, 1200, 100):
                numbers = range(start, start + 100)
                await ours.txn(then=[Put(f"app/{number:04}", "v" * (number % 50)) for number in numbers])
            await ours.put("other", "stays")
            await theirs.put("copy/of-its-own", "stays")

            async def is_equal() -> bool:
                copied = await content(theirs, "copy/")
                return copied.pop("of-its-own") == b"stays" and copied == await content(ours, "app/")

            with mirror(source, destination, "--prefix=app/", "--dest-prefix=copy/") as process:
                await eventually(is_equal)
                await ours.delete("app/00", prefix=True)
                await ours.txn(then=[Put("app/0500", "new"), Delete("app/0501")])
                await eventually(is_equal)
                if way == "to etcd":
                    destination.kill()
                    await ours.put("app/0502", "during the outage")
                    destination.start()
                    await eventually(is_equal)
                process.send_signal(signal.SIGINT)
                assert process.stderr is not None
                said = process.stderr.read()
            where = re.search(r"up to revision \d+; resume with (--rev=\d+)", said)
            assert where is not None, said
            await ours.delete("app/0502")
            await ours.put("app/0503", "while nobody mirrored")
            with mirror(source, destination, "--prefix=app/", "--dest-prefix=copy/", where[1]):
                await eventually(is_equal)


def test_make_mirror_rejects_conflicting_arguments_as_usage_errors() -> None:
    for arguments, text in (
        (["a", "b"], "make-mirror takes one destination argument"),
        (["a", "--dest-prefix=x", "--no-dest-prefix"], "`--dest-prefix` and `--no-dest-prefix` cannot be set"),
    ):
        errors = io.BytesIO()
        assert main(["make-mirror", *arguments], io.BytesIO(), io.BytesIO(), errors, {}) == 128
        assert text in errors.getvalue().decode()


@pytest.mark.asyncio
@pytest.mark.processes
async def test_make_mirror_counts_long_keys_towards_the_request_size() -> None:
    with NodeProcess() as node:
        async with Client(node.endpoint, timeout=30) as kv:
            await asyncio.gather(*(kv.put(f"app/{number:020000}", "") for number in range(100)))

            async def has_copied(count: int) -> bool:
                assert process.poll() is None
                return len(await content(kv, "copy/")) == count

            with mirror(node, node, "--prefix=app/", "--dest-prefix=copy/") as process:
                await eventually(lambda: has_copied(100))
                await kv.delete("app/", prefix=True)
                await eventually(lambda: has_copied(0))


@pytest.mark.processes
def test_make_mirror_retries_a_busy_destination_and_fails_on_a_full_one(monkeypatch: pytest.MonkeyPatch) -> None:
    refusals = [TooManyRequestsError(), TooManyRequestsError(), NoSpaceError()]

    async def refuse(self: Client, **operations: object) -> None:
        refusal = refusals.pop(0)
        raise client_error(refusal.code, refusal.message)

    monkeypatch.setattr(Client, "txn", refuse)
    errors = io.BytesIO()
    with NodeProcess() as node:
        for command, code in ((["put", "k", "v"], 0), (["make-mirror", node.endpoint], 1)):
            assert main([f"--endpoints={node.endpoint}", *command], io.BytesIO(), io.BytesIO(), errors, {}) == code
    waiting, end = errors.getvalue().decode().splitlines()
    assert "waiting for a server: etcdserver: too many requests" in waiting
    assert "database space exceeded" in end


@pytest.mark.asyncio
@pytest.mark.processes
async def test_advice_after_a_compaction_warns_of_deleted_keys() -> None:
    with NodeProcess() as node:
        async with Client(node.endpoint, timeout=PATIENCE_SECONDS) as kv:
            await kv.put("app/key", "value")
            await kv.delete("app/key")
            await kv.compact(3)
        words = [f"--endpoints={node.endpoint}", "make-mirror", "--rev=2", "--prefix=app/", "--dest-prefix=copy/"]
        screen = io.BytesIO()
        assert await asyncio.to_thread(main, [*words, node.endpoint], io.BytesIO(), screen, screen, {}) == 1
    assert b"restart without --rev; keys that the source has deleted stay in the copy" in screen.getvalue()
