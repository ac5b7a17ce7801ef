"""What a page says holds in the state in which it says it, and a form does what it has shown."""

from __future__ import annotations

import json
from urllib.parse import quote

import pydantic
import pytest

from recipes import Client, ConfigStore, Flag, HotConfig, Topic
from recipes.config.keys import schema_key
from recipes.ctl.console.options import Options
from recipes.ctl.console.pages import configurations
from recipes.ctl.console.server import Console
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from recipes.ctl.inventory.cron.cron_jobs import read_cron_jobs
from tests.recipes.ctl.console.form_client import FormClient
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


class Shop(pydantic.BaseModel):
    size: int = 10
    limit: int | None = 30
    token: pydantic.SecretStr = pydantic.SecretStr("")
    beta: Flag = Flag()


@pytest.fixture(autouse=True)
def _no_wait_for_rejections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(configurations, "REFUSAL_SECONDS", 0.001)


async def declare(kv: Client, key: str, default: Shop) -> None:
    """Run a program until it has stored its schema."""
    async with HotConfig(kv, key, model=Shop, default=default):
        await eventually(lambda: kv.get(schema_key(key)))


async def test_page_of_a_paused_group_makes_one_statement_about_retention(
    kv: Client, ann: FormClient, namespace: str
) -> None:
    topic = Topic(kv, "orders")
    await topic.publish("a")
    async with topic.consume("billing", shards=1) as member:
        await (await member.next(timeout=60)).ack()
    await ann.get(f"/topics?in={namespace}&topic=orders")
    await ann.press("Pause")
    for _ in range(2):
        assert (ann.text.count("The topic keeps the group's messages"), "does not wait" in ann.text) == (1, False)
        await ann.get(ann.path)


@pytest.mark.parametrize("default", [Shop(), Shop(size=50)], ids=["class defaults", "own values"])
async def test_flag_has_a_switch_before_the_first_version_only_if_it_works(
    kv: Client, ann: FormClient, namespace: str, default: Shop
) -> None:
    await declare(kv, "c", default)
    await ann.get(f"/configurations?in={namespace}&key=c")
    if default == Shop():
        assert "The first change creates the document" in ann.text
    else:
        assert "The first change creates" not in ann.text
        assert ("Create the first version to" in ann.text, 'role="switch"' in ann.body) == (True, False)
        await ConfigStore(kv, "c").publish({"size": 50})
        await ann.get(ann.path)
    await ann.send(ann.form("/configurations"))
    assert "Set beta.enabled to true" in ann.text


@pytest.mark.parametrize("is_taken_at_first", [True, False])
async def test_name_of_a_new_key_can_be_corrected(
    kv: Client, ann: FormClient, namespace: str, is_taken_at_first: bool
) -> None:
    await ann.get(f"/keys/edit?below={namespace}")
    if is_taken_at_first:
        await kv.put("k", "theirs")
    await ann.press("Preview changes", name=f"{namespace}k", value="mine")
    if is_taken_at_first:
        assert ("exists already" in ann.text, "Another client" in ann.text) == (True, False)
    else:
        await kv.put("k", "theirs")
        assert "wrote this key first" in await ann.press("Write")
        await ann.press("Continue editing")
    assert f'<input name="name" value="{namespace}k"' in ann.body
    await ann.press("Preview changes", name=f"{namespace}k2")
    await ann.press("Write")
    assert [item.text for item in await kv.range("k", prefix=True)] == ["theirs", "mine"]


async def test_rejected_canary_gets_no_advice_about_labels(kv: Client, ann: FormClient, namespace: str) -> None:
    store = ConfigStore(kv, "c")
    await store.publish({"size": 1})
    async with HotConfig(kv, "c", model=Shop, labels={"zone": "a"}):
        await store.stage({"size": "many"}, labels={"zone": "a"}, check=False)
        await eventually(store.refusals)
        await ann.get(f"/configurations?in={namespace}&key=c")
    assert "1 process rejected this version, so abort the rollout" in ann.text
    assert "check the labels" not in ann.text


@pytest.mark.parametrize(("newer", "hour", "outcome"), [("skipped", 1, "failed"), ("missed", 2, "missed")])
async def test_cron_list_shows_the_time_of_the_run_whose_outcome_it_shows(
    kv: Client, ann: FormClient, namespace: str, newer: str, hour: int, outcome: str
) -> None:
    await kv.put("fires.last/report", "2020-01-01T02:00:00Z")
    await kv.put("fires/report/2020-01-01T01:00:00Z", "ada x failed 1")
    await kv.put("fires/report/2020-01-01T02:00:00Z", f"ada x {newer} 0")
    (job,) = await read_cron_jobs(kv)
    assert (job.outcome_time, job.outcome) == (f"2020-01-01T0{hour}:00:00Z", outcome)
    await ann.get(f"/timetables?in={namespace}")
    assert f"2020-01-01 0{hour}:00:00 UTC {outcome}" in ann.text


async def test_preview_says_that_validators_have_not_run(kv: Client, ann: FormClient, namespace: str) -> None:
    await declare(kv, "c", Shop())
    await ann.get(f"/configurations/publish?in={namespace}&key=c")
    await ann.press("Preview changes", document='{"size": 2}')
    assert "matches the schema" in ann.text
    assert "validators have not run" in ann.text


@pytest.mark.parametrize(("percent", "button"), [("", "Overwrite with mine"), ("10", "Start rollout anyway")])
async def test_placeholder_keeps_a_secret_that_was_changed_during_the_edit(
    kv: Client, ann: FormClient, namespace: str, percent: str, button: str
) -> None:
    await declare(kv, "c", Shop())
    store = ConfigStore(kv, "c")
    await store.publish({"size": 1, "token": "leaked"})
    await ann.get(f"/configurations/publish?in={namespace}&key=c")
    edited = ann.form("/configurations/publish").fields["document"].replace("1", "2")
    await store.publish({"size": 5, "token": "rotated"})
    await ann.press("Preview changes", document=edited, percent=percent)
    assert ("This goes first to 10" in ann.text) == bool(percent)
    await ann.press(button)
    written = await (store.staged() if percent else store.current())
    assert json.loads(written.document) == {"size": 2, "token": "rotated"}


@pytest.mark.parametrize("is_replaced", [False, True])
async def test_abort_needs_a_confirmation_of_the_same_rollout(
    kv: Client, ann: FormClient, namespace: str, is_replaced: bool
) -> None:
    store = ConfigStore(kv, "c")
    await store.stage({"size": 2}, percent=10)
    await ann.get(f"/configurations?in={namespace}&key=c")
    assert "Abort the canary rollout of c?" in await ann.press("Abort rollout")
    assert await store.staged() is not None
    if is_replaced:
        await store.stage({"size": 3}, percent=10)
    await ann.press("Abort rollout")
    assert (await store.staged() is not None) == is_replaced


@pytest.mark.parametrize("button", ["Continue", "Sign in"])
async def test_input_survives_a_restart_of_a_console_without_authentication(
    kv: Client, endpoint: str, namespace: str, button: str
) -> None:
    access = ClusterAccess((endpoint,), timeout=30)
    async with Console(access, Options(port=0, token="old")) as console:
        ann = FormClient(console.url)
        await ann.get(f"/keys/edit?key={namespace}k&token=old")
    async with Console(access, Options(port=console.port, token="new")):
        assert "Your input is kept" in await ann.press("Preview changes", value="typed")
        other_tab = FormClient(console.url)
        other_tab.cookies = ann.cookies
        await other_tab.get("/?token=new")
        if button == "Sign in":
            await ann.press("Sign in", user="any", password="any")
        await ann.press("Continue")
        await ann.press("Write")
    assert (await kv.get("k")).text == "typed"


async def test_keys_that_differ_only_in_spaces_look_different(kv: Client, ann: FormClient, namespace: str) -> None:
    names = ["a b", "a  b", " a b", "a b ", "a\xa0b", "a\u2009b", "a b␣", "a␣b"]
    headings = set()
    for name in names:
        await kv.put(name, "x")
        await ann.get(f"/keys/delete?key={quote(namespace + name)}")
        headings.add(ann.text.partition("Delete")[2].partition("?")[0])
    assert len(headings) == len(names)
    for path in (f"/keys?below={namespace}", f"/search?below={namespace}&for=x"):
        body = await ann.get(path)
        rows = {" ".join(part.partition("</bdi>")[0].split()) for part in body.split("<bdi>")[1:]}
        assert len({row for row in rows if "b" in row}) == len(names)


async def test_first_toml_version_says_that_it_cannot_repeat_none(kv: Client, ann: FormClient, namespace: str) -> None:
    await declare(kv, "c.toml", Shop(limit=None))
    await ann.get(f"/configurations/publish?in={namespace}&key=c.toml")
    assert "TOML has no null" in ann.text
    await ann.press("Preview changes", document="size = 1")
    assert "add limit to the document (this format cannot store None" in ann.text
    assert "TOML has no null" in ann.text


async def test_revision_that_cannot_be_read_is_explained(kv: Client, ann: FormClient, namespace: str) -> None:
    old, new = [(await kv.put("k", value)).revision for value in "ab"]
    await kv.compact((await kv.put("k", "c")).revision)
    for path, explanation in (
        (f"/keys?revision={old}", "This revision has been compacted"),
        (f"/keys?old={old}&new={new}", "This revision has been compacted"),
        (f"/keys/restore?revision={old}", "This revision has been compacted"),
        (f"/keys?until={old}", "have been compacted"),
        (f"/keys?old={new + 1}&new={new + 1000}", "That revision does not exist yet"),
    ):
        await ann.get(f"{path}&key={namespace}k")
        assert (explanation in ann.text, "etcdserver" in ann.text) == (True, False), ann.text
