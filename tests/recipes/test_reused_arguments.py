"""An async recipe sends the value that it was given, although the caller changes it before it awaits the call."""

from __future__ import annotations

import asyncio
import inspect
import json
import threading
from collections import defaultdict
from dataclasses import dataclass

import pytest
from pydantic import BaseModel, ConfigDict, PrivateAttr, SecretStr

from recipes import Client, ConfigInvalidError, ConfigStore, Election, HotConfig, Put, Queue, Topic, Version, Work
from recipes.config.writing.input_copy import copy_input
from tests.recipes.leases import revoke_all

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]


async def stored_bytes(kv: Client) -> bytes:
    return b" ".join(item.raw_key + item.value for item in await kv.range("", prefix=True))


async def commit(kv: Client, preparing) -> None:
    await kv.txn(then=[await preparing])


CALLS = {
    "put": lambda kv, one: kv.put("key", one),
    "put by keyword": lambda kv, one: kv.put("key", value=one),
    "Put": lambda kv, one: kv.txn(then=[Put("key", one)]),
    "publish": lambda kv, one: Topic(kv, "t").publish(one, headers=one),
    "publish_many": lambda kv, one: Topic(kv, "t").publish_many((one,), headers=one),
    "prepare_publish": lambda kv, one: commit(kv, Topic(kv, "t").prepare_publish(one, headers=one)),
    "prepare_publish_many": lambda kv, one: commit(kv, Topic(kv, "t").prepare_publish_many([one], headers=one)),
    "Queue.put": lambda kv, one: Queue(kv, "q").put(one, headers=one),
    "put_many": lambda kv, one: Queue(kv, "q").put_many([one], headers=one),
    "prepare_put": lambda kv, one: commit(kv, Queue(kv, "q").prepare_put(one, headers=one)),
    "submit": lambda kv, one: Work(kv, "w").submit(one, headers=one),
    "ConfigStore.publish": lambda kv, one: ConfigStore(kv, "c").publish({"nested": [one]}),
    "ConfigStore.update": lambda kv, one: ConfigStore(kv, "c").update({"nested": one}),
    "ConfigStore.stage": lambda kv, one: ConfigStore(kv, "c").stage(one, labels=one),
}


@pytest.mark.parametrize("name", CALLS)
async def test_call_keeps_its_value_and_headers(kv, endpoint, name):
    await ConfigStore(kv, "c").publish({})
    reused = {"user": "GIVEN"}
    call = CALLS[name](kv, reused)
    reused["user"] = "CHANGED"
    await call
    stored = await stored_bytes(kv)
    # The lease of a prepared call's receipt would outlast the test.
    revoke_all(endpoint)
    assert (b"GIVEN" in stored, b"CHANGED" in stored) == (True, False)


async def test_lists_may_be_cleared_after_the_call(kv):
    batch, when, then, otherwise = ["message"], [Version("absent") > 0], [Put("then", "")], [Put("otherwise", "")]
    calls = [Topic(kv, "t").publish_many(batch), kv.txn(when, then, otherwise), kv.txn(then=then)]
    for reused in (batch, when, then, otherwise):
        reused.clear()
    await asyncio.gather(*calls)
    assert [message.text for message in await Topic(kv, "t").messages()] == ["message"]
    assert None not in (await kv.get("then"), await kv.get("otherwise"))


async def test_batch_may_be_any_iterable_but_not_a_model(kv):
    class Rows:
        def __iter__(self):
            return iter(["one", "two"])

    assert len(await Queue(kv, "q").put_many(Rows())) == 2
    with pytest.raises(TypeError, match="Settings"):
        await Queue(kv, "q").put_many(Settings())


async def test_ack_keeps_its_operations(kv):
    await Queue(kv, "q").put("")
    async with Queue(kv, "q").consumer() as consumer:
        then = [Put("done", "")]
        call = (await anext(consumer)).ack(then)
        then.clear()
        await call
    assert await kv.get("done") is not None


async def test_election_keeps_its_value(kv):
    election, reused = Election(kv, "e"), {"term": 1}
    campaign = election.campaign(reused)
    reused["term"] = 2
    async with await campaign as leadership:
        assert json.loads((await election.leader()).value) == {"term": 1}
        proclaim = leadership.proclaim(reused)
        reused["term"] = 3
        await proclaim
        assert json.loads((await election.leader()).value) == {"term": 2}

    async def lead(_):
        leaders.append(json.loads((await election.leader()).value))
        election.stop()

    leaders = []
    run = election.run(lead, value=reused)
    reused["term"] = 4
    await run
    assert leaders == [{"term": 3}]


class Settings(BaseModel):
    hosts: list[str] = []


@pytest.mark.parametrize(
    "write",
    [
        lambda config, model: config.publish(model),
        lambda config, model: config.stage(model, percent=50),
        lambda config, model: config.update({"hosts": model.hosts}),
        lambda config, model: config.update(hosts=model.hosts),
    ],
    ids=["publish", "stage", "update", "update by name"],
)
async def test_settings_keep_their_model_and_fields(kv, write):
    await ConfigStore(kv, "c").publish({})
    async with HotConfig(kv, "c", model=Settings) as config:
        model = Settings(hosts=["GIVEN"])
        call = write(config, model)
        model.hosts[0] = "CHANGED"
        await call
    stored = await stored_bytes(kv)
    assert (b"GIVEN" in stored, b"CHANGED" in stored) == (True, False)


@dataclass(frozen=True, slots=True)
class Limits:
    sizes: set[int]


class Pool(BaseModel):
    model_config = ConfigDict(extra="allow", frozen=True)
    password: SecretStr
    limits: tuple[Limits, ...]
    unset: int = 0
    _lock: object = PrivateAttr(default_factory=threading.Lock)


async def test_copy_of_a_model_shares_only_its_secrets_and_private_attributes():
    pool = Pool(password="secret", limits=(Limits({1}),), extra=defaultdict(list, hosts=["a"]))
    copied = copy_input(pool)
    pool.limits[0].sizes.clear()
    pool.extra["hosts"].clear()
    assert (copied.limits, copied.extra) == ((Limits({1}),), {"hosts": ["a"]})
    assert (copied.password is pool.password, copied._lock is pool._lock) == (True, True)
    assert copied.model_fields_set == pool.model_fields_set


async def test_invalid_value_is_rejected_only_when_the_call_is_awaited(kv):
    endless = {}
    endless["self"] = endless
    calls = [kv.put("key", object()), Queue(kv, "q").put_many("text"), ConfigStore(kv, "c").publish(endless)]
    errors = await asyncio.gather(*calls, return_exceptions=True)
    assert list(map(type, errors)) == [TypeError, ValueError, ConfigInvalidError]


async def test_capturing_method_still_counts_as_a_coroutine_function(kv):
    assert all(map(inspect.iscoroutinefunction, [kv.put, kv.txn, Topic.publish, ConfigStore.publish]))
