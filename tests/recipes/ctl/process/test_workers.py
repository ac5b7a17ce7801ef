"""``queue push|work|dead`` and ``topics publish|consume``, with Python programs on the other side."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from pathlib import Path

import pytest

from recipes import Client, Queue, Topic
from recipes.pubsub.consumer_group import group_subscriber
from tests.recipes.ctl.process.launching import STEP_SECONDS, end_of, kvctl, kvctl_here, line_of
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

BINARY = bytes(range(256)) * 4096
OBEYS = ("--", "sh", "-c", "trap 'echo term; exit 0' TERM; echo $$; while :; do sleep 0.05; done")


class QueueSide:
    sends = ("queue", "push", "mail")
    works = ("queue", "work", "mail", "--ttl=200")
    dead = ("queue", "dead", "mail")

    def __init__(self, kv: Client) -> None:
        self.queue = Queue(kv, "mail")
        self.put = self.queue.put

    async def take(self) -> tuple[bytes, int]:
        """Handle the next item; return it, and which try that was."""
        async with self.queue.consumer(ttl=200) as jobs, await jobs.claim(timeout=STEP_SECONDS) as job:
            return job.value, job.tries


class TopicSide:
    sends = ("topics", "publish", "mail")
    works = ("topics", "consume", "mail", "--group=g", "--shards=1", "--ttl=200")
    dead = ("topics", "dead", "mail", "g")

    def __init__(self, kv: Client) -> None:
        self.topic = Topic(kv, "mail")
        self.put = self.topic.publish

    async def take(self) -> tuple[bytes, int]:
        async with self.topic.consume("g", shards=1, ttl=200) as deliveries:
            delivery = await deliveries.next(timeout=STEP_SECONDS)
            await delivery.ack()
            return delivery.message.value, delivery.tries + 1


Side = QueueSide | TopicSide


@pytest.fixture(params=[QueueSide, TopicSide])
def side(request: pytest.FixtureRequest, kv: Client) -> Side:
    return request.param(kv)


async def dead_letters(endpoint: str, side: Side) -> dict[str, tuple[int, str]]:
    _, out, _ = await kvctl_here(endpoint, *side.dead, "-w=json")
    return {one["value"]: (one["tries"], one["error"]) for one in json.loads(out)}


async def test_kvctl_queue_and_topic_commands_send_and_receive_large_binary_payloads_unchanged(
    endpoint: str, side: Side, tmp_path: Path
) -> None:
    async with kvctl(endpoint, *side.sends) as sender:
        assert (await sender.communicate(BINARY))[1] == b""
    assert await side.take() == (BINARY, 1)
    await side.put(BINARY)
    floods = ("sh", "-c", 'head -c 20000000 /dev/zero; cat > "$0"', str(tmp_path / "item"))
    code, out, err = await kvctl_here(endpoint, *side.works, "--count=1", "--", *floods)
    assert (code, len(out), err) == (0, 20_000_000, "")
    assert (tmp_path / "item").read_bytes() == BINARY


async def test_queue_push_and_topic_publish_deduplicate_items_by_id(endpoint: str, side: Side) -> None:
    for words in (("a", "--id=7"), ("b", "--id=7"), ("",)):
        assert (await kvctl_here(endpoint, *side.sends, *words))[0] == 0
    assert [await side.take(), await side.take()] == [(b"a", 1), (b"", 1)]


async def test_worker_acks_retries_or_dead_letters_an_item_by_exit_code(endpoint: str, side: Side) -> None:
    for value in ("0", "65", "3"):
        await side.put(value)
    program = ("sh", "-c", "c=$(cat); : ${KVCTL_ITEM_ID:?} ${KVCTL_FENCING_TOKEN:?}; echo $c:$KVCTL_TRY; exit $c")
    flags = ("--count=4", "--max-tries=2", "--retry-delay=1ms", "--drain=0")
    code, out, err = await kvctl_here(endpoint, *side.works, *flags, "--", *program)
    assert (code, sorted(out.split())) == (0, ["0:1", "3:1", "3:2", "65:1"]), err
    assert await dead_letters(endpoint, side) == {
        "65": (1, "sh ended with exit code 65"),
        "3": (2, "sh ended with exit code 3"),
    }
    await side.put("next")
    assert await side.take() == (b"next", 1)


async def test_worker_jobs_flag_runs_programs_concurrently(endpoint: str, side: Side, tmp_path: Path) -> None:
    os.mkfifo(fifo := tmp_path / "fifo")
    await side.put(f"cat '{fifo}'")
    await side.put(f"echo met > '{fifo}'")
    assert await kvctl_here(endpoint, *side.works, "--jobs=2", "--count=2", "--", "sh") == (0, "met\n", "")


async def test_worker_counts_a_timed_out_program_as_a_failed_attempt(endpoint: str, side: Side) -> None:
    await side.put("a")
    await kvctl_here(endpoint, *side.works, "--count=1", "--max-tries=1", "--timeout=100ms", *OBEYS)
    assert await dead_letters(endpoint, side) == {"a": (1, "sh did not end in 0.1 s")}


async def test_worker_counts_no_attempt_when_its_program_cannot_start(
    endpoint: str, side: Side, tmp_path: Path
) -> None:
    script = tmp_path / "script"
    works = (*side.works, "--max-tries=1", "--jobs=3", "--", str(script))
    assert (await kvctl_here(endpoint, *works))[0] == 127
    await side.put("a")
    for text, mode, expected in (("", 0o644, 126), ("#!/no/shell", 0o755, 127), ("#!/bin/sh\n/no/tool", 0o755, 127)):
        script.write_text(f"{text}\n")
        script.chmod(mode)
        code, _, err = await kvctl_here(endpoint, *works)
        assert (code, "cannot start" in err) == (expected, True)
    assert await side.take() == (b"a", 1)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGQUIT, signal.SIGHUP])
async def test_worker_drains_its_program_and_claims_no_new_item_on_a_stop_signal(
    endpoint: str, side: Side, number: int
) -> None:
    await side.put("a")
    await side.put("b")
    script = "trap 'exit 0' USR2; trap 'echo alive' USR1; echo begun; while :; do sleep 0.05; done"
    async with kvctl(endpoint, *side.works, "--drain=5m", "--", "sh", "-c", script) as worker:
        await line_of(worker)
        worker.send_signal(number)
        worker.send_signal(signal.SIGUSR1)
        assert await line_of(worker) == "alive"
        worker.send_signal(signal.SIGUSR2)
        assert await end_of(worker) == (0, "", "")
    assert await side.take() == (b"b", 1)


@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, 0), (signal.SIGINT, -signal.SIGINT)])
async def test_worker_counts_the_attempt_when_a_signal_stops_its_program(
    endpoint: str, side: Side, number: int, status: int
) -> None:
    await side.put("a")
    async with kvctl(endpoint, *side.works, "--drain=0" if status == 0 else "--drain=5m", *OBEYS) as worker:
        await line_of(worker)
        worker.send_signal(number)
        assert (await end_of(worker))[0] == status
    assert await side.take() == (b"a", 2)


async def test_kvctl_worker_terminates_its_program_when_its_lease_is_revoked_and_keeps_working(
    endpoint: str, kv: Client, side: Side
) -> None:
    await side.put("a")
    # The TTL is short because the worker notices the revocation only at its next renewal.
    async with kvctl(endpoint, *side.works, "--ttl=12", *OBEYS) as worker:
        first = int(await line_of(worker))
        for lease in {item.lease_id for item in await kv.range("", prefix=True) if "/claims/" in item.key}:
            await kv.revoke_lease(lease)
        # After a revocation the second run may start before the first has ended, so the lines come in either order.
        second, said = sorted([await line_of(worker), await line_of(worker)])
        assert (said, int(second) != first) == ("term", True)


async def test_kvctl_topic_consumer_releases_a_reassigned_shard_only_after_its_program_exits(
    endpoint: str, kv: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_subscriber, "DRAIN_SECONDS", 0)
    await Topic(kv, "mail").publish("a")
    script = 'cd "$0"; trap "touch told" TERM; touch begun; until [ -e go ]; do sleep 0.05; done'
    words = (*TopicSide.works, "--count=1", "--drain=0", "--kill-after=5m", "--", "sh", "-c", script, str(tmp_path))
    worker = asyncio.create_task(kvctl_here(endpoint, *words))
    try:
        await eventually((tmp_path / "begun").exists)
        (claim,) = await kv.range("partitions/mail@g/claims/", prefix=True)
        dealt = await kv.get("partitions/mail@g/assignment")
        await kv.put(dealt.key, dealt.value.replace(claim.value, b"another"))
        await eventually((tmp_path / "told").exists)
        assert await kv.get(claim.key) is not None
    finally:
        (tmp_path / "go").touch()
        await worker
    assert await TopicSide(kv).take() == (b"a", 2)


@pytest.mark.parametrize("line", ["queue push", "queue work", "queue dead", "topics publish", "topics consume"])
async def test_kvctl_lists_a_queue_or_topic_whose_name_equals_a_subcommand(
    endpoint: str, kv: Client, line: str
) -> None:
    command, name = line.split()
    await Queue(kv, name).put("a")
    await Topic(kv, name).publish("a")
    verb = ("work",) if command == "queue" else ("consume", "--group=g")
    await kvctl_here(endpoint, command, *verb, name, "--count=1", "--", "sh", "-c", "exit 65")
    listed = await kvctl_here(endpoint, command, name, "-w", "json")
    assert json.loads(listed[1])
    assert listed == await kvctl_here(endpoint, command, "-w=json", "--", name)


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("queue push mail", "standard input is empty"),
        ("queue push mail a b", "one value"),
        ("queue push --priority=1", "expected a name"),
        ("queue push mail a --priority=1000", "priority"),
        pytest.param("queue push mail " + "x" * (2**20 + 1), "store it elsewhere", id="large"),
        ("queue push mail a --id=caf\udce9", "UTF-8"),
        ("topics publish mail a --id=caf\udce9", "UTF-8"),
        ("topics consume a/b --group=g -- cat", "a/b"),
        ("queue work mail cat", "after --"),
        ("queue work mail --jobs=0 -- cat", "--jobs"),
        ("queue work a/b -- cat", "a/b"),
        ("topics consume mail -- cat", "--group"),
    ],
)
async def test_queue_and_topics_commands_reject_invalid_arguments_with_the_cause(
    endpoint: str, line: str, text: str
) -> None:
    code, out, err = await kvctl_here(endpoint, *line.split())
    assert (code != 0, out, text in err) == (True, "", True), err


async def test_kvctl_worker_warns_when_it_acks_an_item_whose_background_processes_were_killed(
    endpoint: str, side: Side
) -> None:
    await side.put("a", id="seven")
    async with kvctl(endpoint, *side.works, "--count=1", "--", "sh", "-c", "sleep 200 >&- 2>&- &") as process:
        code, _, err = await end_of(process)
    assert code == 0
    assert "'sh' exited before its background processes" in err
    assert "seven" in next(line for line in err.splitlines() if "is acknowledged although" in line)
