"""The pages of a queue's jobs."""

from __future__ import annotations

import pytest

from recipes import Client, Queue, Topic
from recipes.ctl.console.options import Options
from recipes.ctl.console.server import Console
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from tests.recipes.ctl.console.form_client import Form, FormClient
from tests.recipes.leases import revoke_all

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

MARKUP = "<img src=x>"


async def fail(job) -> None:
    with pytest.raises(OSError, match="img"):
        async with job:
            raise OSError(MARKUP)


async def test_console_paginates_jobs_and_filters_them_by_state(kv: Client, ann: FormClient, namespace: str) -> None:
    queue = Queue(kv, "mail")
    await queue.put_many([f"letter-{number}." for number in range(100)])
    await queue.put("the last letter")
    await queue.put("a reminder", delay=3600)
    await ann.get(f"/queues?in={namespace}&queue=mail")
    await ann.get(ann.link("/queues/jobs"))
    assert "All 102 Running 0 Queued 101 Delayed 1 Dead 0" in ann.text
    assert "letter-99." in ann.text

    await ann.get(next(link for link in ann.links("/queues/jobs") if "after" in link))
    assert "101 to 102 of 102" in ann.text
    assert ("the last letter" in ann.text, "a reminder" in ann.text, "letter-99." in ann.text) == (True, True, False)
    await ann.get(next(link for link in ann.links("/queues/jobs") if "state=delayed" in link))
    assert ("a reminder" in ann.text, "the last letter" in ann.text) == (True, False)

    for arguments in ("queue=mail&state=failed", "queue=mail&after=7", "queue=a/b"):
        await ann.get(f"/queues/jobs?{arguments}")
        assert ann.status == 400


async def test_job_page_escapes_the_traceback_and_cancels_after_confirmation(
    kv: Client, ann: FormClient, endpoint: str, namespace: str
) -> None:
    queue = Queue(kv, "mail", retry_delay=3600)
    await queue.put(MARKUP, id="7", headers={MARKUP: MARKUP})
    async with queue.consumer() as jobs:
        await fail(await jobs.claim())
    path = f"/queues/jobs?in={namespace}&queue=mail&id=7"

    async with Console(ClusterAccess((endpoint,), timeout=30), Options(port=0, read_only=True)) as console:
        reader = FormClient(console.url)
        await reader.get(path)
        assert "Next retry" in reader.text
        assert not reader.forms("/queues")

    for page in (path.removesuffix("&id=7"), path):
        await ann.get(page)
        assert f"OSError: {MARKUP}" in ann.text
        assert MARKUP not in ann.body
    assert "in fail raise OSError(MARKUP)" in ann.text
    form = ann.form("/queues/jobs")
    await ann.send(Form(form.action, {"_xsrf": ""}), sure="yes")
    assert ann.status == 403
    await ann.send(form)
    assert (await queue.stats()).delayed == 1
    await ann.send(ann.form("/queues/jobs"))
    assert "Job 7 was waiting, and is removed" in ann.text
    await ann.get(path)
    assert "a finished or cancelled job leaves no record" in ann.text
    # The lease of the cancellation's receipt would outlast the test.
    revoke_all(endpoint)


async def test_job_page_finds_an_id_that_has_spaces_or_is_pasted_with_them(
    kv: Client, ann: FormClient, namespace: str
) -> None:
    queue = Queue(kv, "mail")
    await queue.put("the padded letter", id="7 ")
    await queue.put("the plain letter", id="7")
    for job_id, value in (("7%20", "the padded letter"), ("%207", "the plain letter")):
        await ann.get(f"/queues/jobs?in={namespace}&queue=mail&id={job_id}")
        assert value in ann.text


async def test_topic_page_shows_tracebacks_html_escaped(kv: Client, ann: FormClient, namespace: str) -> None:
    topic = Topic(kv, "orders")
    await topic.publish("bad")
    async with topic.consume("billing", shards=1, replay=True, max_tries=2, retry_delay=0) as group:
        for heading in ("billing is retrying", "Oldest dead letters"):
            await fail(await group.next())
            await ann.get(f"/topics?in={namespace}&topic=orders")
            assert heading in ann.text
            assert f"raise OSError(MARKUP) OSError: {MARKUP}" in ann.text
            assert MARKUP not in ann.body
