"""The message after an action is a success only if the action took effect, and confirmations name their object."""

from __future__ import annotations

import re
from http.cookies import SimpleCookie
from unittest.mock import AsyncMock
from urllib.parse import urlencode

import pytest

from recipes import Lock, Queue, Topic
from recipes.ctl.console.pages import services
from tests.recipes.ctl.console.form_client import Form

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


def notice(visitor):
    """Return whether the page reports a success, and the message."""
    found = re.search(r'class="(notice|problem)" role="\w+">([^<]*)', visitor.body)
    return found[1] == "notice", found[2]


async def submit(visitor, address, **fields):
    """Send a form to an address, as a page does that was opened before its object changed."""
    await visitor.get("/keys/edit")
    await visitor.send(Form(address, {"_xsrf": visitor.form("/keys/edit").fields["_xsrf"]}), **fields)


@pytest.mark.parametrize("has_left", [False, True])
async def test_waiter_that_is_gone_afterwards_is_a_success(kv, ann, namespace, has_left):
    async with Lock(kv, "a", ttl=600):
        lease = await kv.grant_lease(600)
        await kv.put(f"a/{lease:x}", "the waiter", lease=lease)
        await ann.get(f"/locks?in={namespace}&lock=a")
        if has_left:
            await kv.delete(f"a/{lease:x}")
        await ann.press("Remove waiter")
        assert ("The waiter is a process that has left" in ann.text) is has_left
        await ann.press("Remove waiter")
        await kv.revoke_lease(lease)
    is_success, text = notice(ann)
    assert (is_success, "had already left" in text) == (True, has_left)


async def test_dropping_all_dead_letters_counts_them_and_fails_if_none_is_left(kv, ann, namespace):
    await Queue(kv, "mail").put("to ada")
    await submit(ann, f"/queues?in={namespace}&queue=mail", drop="")
    assert "Drop all dead letters of mail? This deletes 0 items permanently." in ann.text
    await ann.press("Drop them", sure="mail")
    assert notice(ann) == (False, "0 items dropped.")


async def test_pause_of_a_queue_with_items_needs_no_confirmation(kv, ann, namespace):
    await Queue(kv, "mail").put("to ada")
    await ann.get(f"/queues?in={namespace}&queue=mail")
    await ann.press("Pause")
    assert notice(ann) == (True, "Paused mail.")


async def test_actions_on_a_consumer_group_fail_only_if_they_do_nothing(kv, ann, namespace):
    topic = Topic(kv, "orders")
    await topic.publish("first")
    async with topic.consume("billing"):
        pass
    page = f"/topics?in={namespace}&topic=orders"
    await submit(ann, page, group="billing", do="resume")
    assert notice(ann) == (True, "Resumed billing.")
    await submit(ann, page, group="billing", retry="")
    assert notice(ann) == (False, "0 messages requeued for billing.")


@pytest.mark.parametrize(
    ("status", "has_complied", "text"), [("draining", False, "did not confirm"), ("down", True, "is down")]
)
async def test_change_of_status_fails_if_the_instance_does_not_confirm_it(
    ann, namespace, monkeypatch, status, has_complied, text
):
    monkeypatch.setattr(services, "set_status", AsyncMock(return_value=has_complied))
    await submit(ann, f"/services?in={namespace}&service=web", instance="one", status=status)
    is_success, said = notice(ann)
    assert (is_success, text in said) == (has_complied, True)


async def test_message_is_kept_for_a_minute_in_a_cookie_that_names_the_port_once(ann, console, namespace):
    await ann.get(f"/queues?in={namespace}&queue=mail")
    form = dict(ann.buttons())["Pause"]
    redirect = await ann._request("POST", form.action, urlencode({**form.fields, "sure": "yes"}), {})
    cookies = SimpleCookie("; ".join(redirect.headers.get_list("Set-Cookie")))
    (name,) = (name for name in cookies if name.endswith("-notice"))
    assert (name.count(f"-{console.port}"), cookies[name]["max-age"]) == (1, "60")
