from __future__ import annotations

import asyncio
import sys
from itertools import groupby

import pytest
from hypothesis import given
from hypothesis import strategies as st

from recipes import AcquireTimeoutError, Client, RateLimiter
from recipes.client.lease_clock import now
from recipes.primitives.rate_limiter.shares import (
    RESERVED,
    SETTLE_SECONDS,
    Demand,
    SettledShare,
    TokenBucket,
    fair_share,
)
from recipes.testing import EmbeddedNode
from tests.recipes.conftest import Connect
from tests.recipes.timeouts import short_timeout
from tests.support.platforms import needs_fork
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

SECONDS = 30
LIMIT = 100.0


# Tests of dividing the rate into shares.


@given(st.lists(st.floats(0, LIMIT), min_size=1, max_size=20))
def test_per_process_rates_sum_to_the_global_rate_limit_and_none_falls_below_a_minimum(demands: list[float]) -> None:
    named = {str(number): demand for number, demand in enumerate(demands)}
    shares = {name: fair_share(LIMIT, named, name) for name in named}
    assert sum(shares.values()) == pytest.approx(LIMIT)
    least = RESERVED * LIMIT / len(demands)
    for name, demand in named.items():
        assert shares[name] >= least - 1e-6
        # A process that gets less than its demand must have the largest share.
        if shares[name] < demand - 1e-6:
            assert shares[name] == pytest.approx(max(shares.values()))


@given(
    st.lists(st.tuples(st.floats(0, 1), st.integers(0, 4), st.none() | st.floats(0, LIMIT)), max_size=20),
    st.lists(st.floats(0, SETTLE_SECONDS * 0.99), min_size=5, max_size=5),
)
def test_per_process_rates_never_sum_above_the_global_rate_limit_during_rebalancing(
    changes: list[tuple[float, int, float | None]], delays: list[float]
) -> None:
    """Each of five processes hears of a change after a delay of its own; one that leaves stops first."""
    time = 0.0
    present: dict[str, float] = {}
    heard: list[tuple[float, int, dict[str, float]]] = []
    for pause, who, demand in changes:
        time += pause
        present = {name: other for name, other in present.items() if name != str(who)}
        if demand is None:
            heard.append((time, who, present))
        else:
            present[str(who)] = demand
        heard += [(time + delay, listener, present) for listener, delay in enumerate(delays)]
    shares = [SettledShare(0.0) for _ in delays]
    for moment, together in groupby(sorted(heard, key=lambda event: event[:2]), key=lambda event: event[0]):
        assert sum(share.at(moment) for share in shares) <= LIMIT + 1e-6
        for _, listener, seen in together:
            shares[listener].update(moment, fair_share(LIMIT, seen, str(listener)) if str(listener) in seen else 0.0)
        assert sum(share.at(moment) for share in shares) <= LIMIT + 1e-6


@given(st.floats(1, 100), st.lists(st.floats(0, 0.5), min_size=1, max_size=50))
def test_token_bucket_never_exceeds_rate_plus_burst(rate: float, pauses: list[float]) -> None:
    bucket = TokenBucket(0.0)
    bucket.refill(0.0, rate, 3)
    time, taken = 0.0, 0
    for pause in pauses:
        time += pause
        bucket.refill(time, rate, 3)
        while bucket.take(1, 3):
            taken += 1
        assert taken <= 1 + time * rate + 1e-6
        assert bucket.missing_seconds(1, 3) > 0


def test_token_bucket_turns_a_cost_above_the_burst_into_debt() -> None:
    bucket = TokenBucket(0.0)
    bucket.refill(0.0, 10, 2)
    bucket.refill(1.0, 10, 2)
    assert bucket.take(12, 2)
    assert bucket.missing_seconds(1, 2) == pytest.approx(1.1)


def test_rate_limiter_demand_is_stable_under_fluctuating_load() -> None:
    demand = Demand(LIMIT)
    assert demand.is_idle
    told = []
    for second in range(60):
        if second < 40:
            demand.ask(11 if second % 2 else 7)
        demand.second_passed()
        if not told or told[-1] != demand.wanted:
            told.append(demand.wanted)
    assert told == [12.5, 25, 0]
    assert demand.is_idle


# Tests of several limiters that share one rate.


@pytest.mark.asyncio
async def test_rate_limiters_on_several_clients_stay_within_one_shared_rate(connect: Connect) -> None:
    limiters = [RateLimiter(await connect(), "api", 100) for _ in range(3)]
    began = now()
    calls = 0

    async def work(limiter: RateLimiter) -> None:
        nonlocal calls
        while now() < began + 2:
            await limiter.acquire()
            calls += 1

    await asyncio.gather(*map(work, limiters))
    assert 0 < calls <= 100 * (now() - began) + 10 + 3
    for limiter in limiters:
        await limiter.close()


@pytest.mark.asyncio
async def test_rate_limiter_moves_unused_rate_from_an_idle_process_to_a_busy_one_and_back(
    kv: Client, connect: Connect
) -> None:
    async def work(limiter: RateLimiter) -> None:
        while True:
            await limiter.acquire()

    async with RateLimiter(kv, "api", 1000) as busy, RateLimiter(await connect(), "api", 1000) as idle:
        first = asyncio.create_task(work(busy))
        await eventually(lambda: busy.share >= 900)
        assert busy.share + idle.share <= 1000
        second = asyncio.create_task(work(idle))
        await eventually(lambda: idle.share >= 499)
        assert busy.share == idle.share == 500
        written = [item.version for item in await kv.range("limits/api/", prefix=True)]
        # Each limiter has written its key at most three times, although there were hundreds of calls.
        assert max(written) <= 3
        second.cancel()
        await asyncio.wait({second})
        await idle.close()
        await eventually(lambda: busy.share >= 999)
        first.cancel()
        await asyncio.wait({first})


@pytest.mark.asyncio
async def test_rate_limiter_times_out_when_exhausted_and_raises_when_closed(kv: Client) -> None:
    async with RateLimiter(kv, "api", 0.001) as limiter:
        await limiter.acquire()
        assert not await limiter.try_acquire()
        with pytest.raises(AcquireTimeoutError, match=r"limit 'api': no call was allowed in 0.1 s"):
            await limiter.acquire(timeout=0.1)
        waiting = asyncio.ensure_future(limiter.acquire())
        await asyncio.sleep(0)
    with pytest.raises(RuntimeError, match="closed"):
        await waiting
    with pytest.raises(RuntimeError, match="closed"):
        await limiter.acquire()


@pytest.mark.asyncio
async def test_rate_limiter_keeps_allowing_calls_at_its_last_rate_during_a_cluster_outage() -> None:
    with EmbeddedNode() as node:
        async with Client(node.endpoint, timeout=SECONDS) as kv:
            limiter = await RateLimiter(kv, "api", 100, ttl=2).open()
            await limiter.acquire()
            node.stop()
            began = now()
            # At this rate, 300 calls take longer than the session's TTL.
            for _ in range(300):
                await limiter.acquire()
            assert now() - began >= 2.8
            with short_timeout(kv, 1):
                await limiter.close()


@pytest.mark.asyncio
async def test_rate_limiter_keeps_working_after_its_client_closes(
    endpoint: str, namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    kv = Client(endpoint, namespace=namespace, timeout=SECONDS)
    limiter = RateLimiter(kv, "api", 100, ttl=2)
    await limiter.acquire()
    await kv.close()
    began = now()
    # At this rate, 300 calls take longer than the session's TTL.
    for _ in range(300):
        await limiter.acquire()
    assert now() - began >= 2.8
    assert "stopped because its client was closed" in caplog.text
    await limiter.close()


FORKING = """
import os, sys, time
from recipes.sync import Client, RateLimiter

kv = Client(sys.argv[1], namespace=sys.argv[2])
limiter = RateLimiter(kv, "api", 50)
limiter.acquire()
began = time.monotonic()
children = []
for _ in range(2):
    child = os.fork()
    if not child:
        while time.monotonic() < began + 3:
            limiter.acquire()
            os.write(1, b".")
        limiter.close()
        os._exit(0)
    children.append(child)
time.sleep(2)
os.write(1, b"%d" % len(kv.range("limits/api/", prefix=True)))
for child in children:
    os.waitpid(child, 0)
"""


@pytest.mark.asyncio
@needs_fork
async def test_rate_limiter_gives_each_forked_child_its_own_share(endpoint: str, namespace: str) -> None:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", FORKING, endpoint, namespace, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await asyncio.wait_for(process.communicate(), SECONDS)
    assert b"3" in output
    assert 0 < output.count(b".") <= 50 * 3 + 5 + 3


@pytest.mark.asyncio
async def test_rate_limiter_rejects_invalid_arguments(kv: Client) -> None:
    with pytest.raises(ValueError, match="rate=0"):
        RateLimiter(kv, "api", 0)
    with pytest.raises(ValueError, match="limit name 'a/b'"):
        RateLimiter(kv, "a/b", 1)
    with pytest.raises(ValueError, match="calls=0"):
        await RateLimiter(kv, "api", 1).acquire(0)


def test_token_bucket_refills_each_past_interval_at_the_rate_in_effect_during_it() -> None:
    settled, bucket = SettledShare(0.0), TokenBucket(0.0)
    settled.update(1.0, 2.0)
    for moment, share in settled.steps(1.0 + SETTLE_SECONDS + 3):
        bucket.refill(moment, share, 100)
    assert sum(bucket.take(1, 100) for _ in range(100)) == 1 + 6


def test_token_bucket_drops_saved_tokens_when_its_burst_shrinks() -> None:
    bucket = TokenBucket(0.0)
    bucket.refill(0.0, 100, 20)
    bucket.refill(1.0, 100, 20)
    bucket.refill(1.0, 25, 5)
    assert sum(bucket.take(1, 5) for _ in range(20)) == 5


@pytest.mark.asyncio
async def test_rate_limiter_with_a_low_rate_allows_one_call_soon_after_joining(kv: Client) -> None:
    async with RateLimiter(kv, "alerts", 5 / 86_400, burst=5) as limiter:
        await eventually(limiter.try_acquire)
        assert not await limiter.try_acquire()


@pytest.mark.asyncio
async def test_rate_limiters_with_conflicting_rates_use_the_lowest_and_warn(
    kv: Client, caplog: pytest.LogCaptureFixture
) -> None:
    async with RateLimiter(kv, "api", 100) as fast:
        async with RateLimiter(kv, "api", 2) as slow:
            await eventually(lambda: (fast.share, slow.share) == pytest.approx((1, 1)))
        await eventually(lambda: fast.share == pytest.approx(100))
    assert sorted(caplog.messages) == [
        "limit 'api' has conflicting rates: 100 per second here, 2 in other processes; using 2",
        "limit 'api' has conflicting rates: 2 per second here, 100 in other processes; using 2",
    ]


@pytest.mark.asyncio
async def test_rate_limiter_set_rate_applies_to_waiting_calls(
    kv: Client, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recipes.primitives.rate_limiter.rate_limiter.RATE_CHANGE_SECONDS", 3600)
    async with RateLimiter(kv, "api", 0.001) as one, RateLimiter(kv, "api", 0.001) as two:
        waiting = asyncio.gather(one.acquire(timeout=SECONDS), two.acquire(timeout=SECONDS))
        await eventually(lambda: all(list(each._demands.values()) == [0.001] * 2 for each in (one, two)))
        one.set_rate(100)
        await eventually(lambda: 100 in two._rates.values())
        # A higher rate takes effect only when every process has set it.
        assert one.share + two.share <= 0.001
        two.set_rate(100)
        await waiting
        await eventually(lambda: one.share + two.share == pytest.approx(100))
        one.set_rate(2)
        assert one.share <= 2
        await eventually(lambda: one.share + two.share == pytest.approx(2))
        with pytest.raises(ValueError, match="burst"):
            one.set_rate(5, burst=0)
        assert one.rate == 2
        assert "conflicting rates" not in caplog.text
        two._end_grace()
        assert "conflicting rates: 100 per second here, 2 in other" in caplog.text
