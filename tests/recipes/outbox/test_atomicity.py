"""An application's change, its events and its claims commit or roll back together. See also ``django_contract``."""

from __future__ import annotations

from contextlib import suppress

import pytest
from sqlalchemy import select
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

import recipes
from recipes.integrations.sqlalchemy import AsyncInbox, AsyncOutbox
from recipes.sync import Delivery
from tests.recipes.outbox.shop import define_models
from tests.support.databases import async_url
from tests.support.waiting import eventually, until


def test_handler_that_fails_before_and_after_its_commit_takes_effect_once(open_shop, url):
    shop = open_shop(url, pools=["default"])
    notify = shop.svc.task(name="notify", pool="elsewhere")(lambda: None)
    claims = []

    @shop.svc.subscribe("events", retry_delay=0)
    def open_account(text: str, delivery: Delivery) -> None:
        attempt = len(claims) + 1
        with shop.begin() as session:
            if is_first := shop.inbox.claim(session, delivery):
                session.add(shop.Account(id=attempt))
                shop.outbox.publish(session, "accounts", f"opened {attempt}", key=1)
                shop.outbox.publish(session, "accounts", f"funded {attempt}", key=1)
                shop.outbox.enqueue(session, notify)
            if attempt == 1:
                claims.append(is_first)
                raise ConnectionError("before the commit")
        claims.append(is_first)
        if attempt == 2:
            raise ConnectionError("after the commit")

    shop.publish("x")
    shop.svc.start()
    until(lambda: len(claims) == 3)
    assert claims == [True, True, False]
    assert (shop.drained("accounts"), notify.stats().queued) == (["opened 2", "funded 2"], 1)
    with shop.begin() as session:
        assert session.scalars(select(shop.Account.id)).all() == [2]


@pytest.mark.asyncio
async def test_async_rollback_undoes_the_claim_and_the_events(url, node, namespace):
    svc = recipes.Service("shop", endpoints=node.endpoint, namespace=namespace, ttl=60)
    engine = create_async_engine(async_url(url))
    metadata, _ = define_models()
    outbox, inbox = AsyncOutbox(svc, engine, metadata=metadata), AsyncInbox(svc, engine, metadata=metadata)
    begin = async_sessionmaker(engine).begin
    claims = []

    @svc.task
    async def open_account(job: recipes.Job) -> None:
        for outcome in ("rolled back", "committed", "repeated"):
            with suppress(ConnectionError):
                async with begin() as session:
                    claims.append(await inbox.claim(session, job))
                    if claims[-1]:
                        await outbox.publish(session, "accounts", outcome)
                    if outcome == "rolled back":
                        raise ConnectionError

    try:
        async with engine.begin() as connection:
            await connection.run_sync(metadata.create_all)
            await outbox.enqueue(connection, open_account)
        async with svc:
            topic = recipes.Topic(svc.client, "accounts")
            await eventually(lambda: len(claims) == 3)
            await eventually(topic.messages)
            assert [message.text for message in await topic.messages()] == ["committed"]
        assert claims == [True, True, False]
    finally:
        await engine.dispose()
        await svc.client.close()
