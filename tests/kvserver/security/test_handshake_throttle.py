"""Who works on a handshake, and when."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from kvserver.limits import TLS_HANDSHAKES_SLICE_SECONDS, TLS_HANDSHAKES_SLICE_SECONDS_MAX
from kvserver.security.handshake_throttle import HandshakeThrottle

pytestmark = pytest.mark.asyncio


class Work:
    """Steps that note in which pass of the loop they were taken.

    Args:
        seconds: how long each takes.
        other_seconds: how long the loop's other work takes in each pass.
    """

    def __init__(self, seconds: float, other_seconds: float = 0.0) -> None:
        self._loop = asyncio.get_running_loop()
        self._seconds = seconds
        self._other_seconds = other_seconds
        self._now = 0.0
        self._pass = 0
        self.throttle = HandshakeThrottle(self._loop, lambda: self._now)
        self.steps: list[tuple[str, int]] = []
        self._count()

    def _count(self) -> None:
        self._pass += 1
        self._now += self._other_seconds
        self._counting = self._loop.call_soon(self._count)

    def _step(self, name: str, cost: int = 1) -> str:
        self._now += cost * self._seconds
        self.steps.append((name, self._pass))
        return name

    async def client(self, name: str) -> None:
        """Take two steps."""
        for what, in_progress in (("begins", False), ("ends", True)):
            taken = f"{name} {what}"
            assert await self.throttle.take(partial(self._step, taken), in_progress=in_progress) == taken

    async def queue(self, *, clients: int, peers: int, peer_cost: int = 1, in_progress: bool = False) -> str:
        """Queue one step for each client, and then for each peer. Return their order, as in ``cpcp``."""
        steps = [self.throttle.take(partial(self._step, "c"), in_progress=in_progress) for _ in range(clients)]
        peer_step = partial(self._step, "p", peer_cost)
        steps += [self.throttle.take(peer_step, in_progress=False, is_peer=True) for _ in range(peers)]
        self.steps.clear()
        await asyncio.gather(*steps)
        return "".join(name for name, _ in self.steps)

    async def repeat_peer(self, cost: int) -> None:
        """Keep taking steps on the peer port, one at a time."""
        while True:
            await self.throttle.take(partial(self._step, "p", cost), in_progress=False, is_peer=True)

    async def all(self, names: str) -> list[str]:
        """Have these clients connect at once; return their steps in order."""
        await asyncio.gather(*map(self.client, names))
        self._counting.cancel()
        assert len(self.steps) == 2 * len(names)
        return [name for name, _ in self.steps]

    @property
    def most(self) -> int:
        """The most steps that were taken in one pass."""
        passes = [number for _, number in self.steps]
        return max(map(passes.count, passes))


async def test_tls_handshake_throttle_runs_one_slow_step_per_loop_pass_and_favours_started_handshakes() -> None:
    work = Work(2 * TLS_HANDSHAKES_SLICE_SECONDS)
    order = await work.all("abcd")
    assert order.index("a ends") < order.index("c begins")
    assert work.most == 1


async def test_tls_handshake_throttle_runs_several_fast_steps_per_loop_pass_up_to_its_time_budget() -> None:
    work = Work(TLS_HANDSHAKES_SLICE_SECONDS / 10)
    await work.all("abcdefghijklmnopqrstuvwxyz")
    assert 5 <= work.most <= 11


@pytest.mark.parametrize(("other_work", "steps"), [(0.45, 5), (100, 10)])
async def test_handshakes_get_as_much_time_as_other_work_up_to_a_limit(other_work: float, steps: int) -> None:
    limit = TLS_HANDSHAKES_SLICE_SECONDS_MAX
    work = Work(0.101 * limit, other_work * limit)
    await work.all("abcdefghijklmnopqrstuvwxyz")
    assert work.most == steps


async def test_handshake_throttle_skips_a_cancelled_waiter() -> None:
    throttle = HandshakeThrottle(asyncio.get_running_loop())
    taken: list[int] = []
    waiting = [asyncio.create_task(throttle.take(partial(taken.append, n), in_progress=False)) for n in range(4)]
    # Let the tasks start. The first one gets its turn, and the others wait.
    await asyncio.sleep(0)
    waiting[1].cancel()
    async with asyncio.timeout(10):
        await asyncio.gather(waiting[0], *waiting[2:])
    assert taken == [0, 2, 3]


async def test_handshake_throttle_fails_only_the_client_whose_step_failed() -> None:
    throttle = HandshakeThrottle(asyncio.get_running_loop())

    def fail() -> None:
        raise ConnectionResetError

    clients = [throttle.take(step, in_progress=False) for step in (fail, fail, lambda: None)]
    outcomes = await asyncio.gather(*clients, return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [ConnectionResetError, ConnectionResetError, type(None)]


@pytest.mark.parametrize(("waited", "expected"), [(0.6, True), (0.4, False)])
async def test_backlog_is_a_new_handshake_that_has_waited_long(waited: float, expected: bool) -> None:
    now = 0.0
    throttle = HandshakeThrottle(asyncio.get_running_loop(), lambda: now)
    seen = []

    def slow_step() -> None:
        nonlocal now
        now += waited
        seen.append(throttle.has_backlog())

    steps = (lambda: None, slow_step, lambda: None)
    await asyncio.gather(*(throttle.take(step, in_progress=False) for step in steps))
    assert seen == [expected]
    assert not throttle.has_backlog()


async def test_queue_that_is_never_empty_but_moves_quickly_is_no_backlog() -> None:
    now = 0.0
    throttle = HandshakeThrottle(asyncio.get_running_loop(), lambda: now)
    seen = []

    def step() -> None:
        nonlocal now
        now += 0.02
        seen.append(throttle.has_backlog())

    async def connect_repeatedly() -> None:
        for _ in range(50):
            await throttle.take(step, in_progress=False)

    await asyncio.gather(*(connect_repeatedly() for _ in range(5)))
    assert seen == [False] * 250


@pytest.mark.parametrize("in_progress", [False, True])
async def test_peer_does_not_wait_for_the_queued_handshakes_of_clients(in_progress: bool) -> None:
    order = await Work(1).queue(clients=100, peers=2, in_progress=in_progress)
    assert order.startswith("cpcpccc")


@pytest.mark.parametrize("peer_cost", [1, 10])
async def test_flood_of_the_peer_port_gets_half_of_the_time_whatever_its_handshakes_cost(peer_cost: int) -> None:
    order = await Work(1).queue(clients=101, peers=200, peer_cost=peer_cost)
    assert order.rstrip("p").count("p") * peer_cost == 100


async def test_peer_that_never_has_a_queue_gets_half_of_the_time_too() -> None:
    work = Work(1)
    stranger = asyncio.create_task(work.repeat_peer(cost=10))
    order = await work.queue(clients=100, peers=0)
    stranger.cancel()
    assert order.strip("p").count("p") in (9, 10)


@pytest.mark.parametrize(("clients", "peers"), [(50, 0), (0, 50)])
async def test_idle_queue_saves_no_time_for_later(clients: int, peers: int) -> None:
    work = Work(1)
    await work.queue(clients=clients, peers=peers)
    order = await work.queue(clients=10, peers=10)
    assert "pp" not in order[:16]
    assert "cc" not in order[1:16]


async def test_waiting_handshakes_on_the_peer_port_are_no_backlog() -> None:
    now = 0.0
    throttle = HandshakeThrottle(asyncio.get_running_loop(), lambda: now)
    seen = []

    def slow_step() -> None:
        nonlocal now
        now += 1
        seen.append(throttle.has_backlog())

    await asyncio.gather(*(throttle.take(slow_step, in_progress=False, is_peer=True) for _ in range(5)))
    assert seen == [False] * 5
