"""A planted password appears in no output of kvctl, on no page of the console and in no log record."""

from __future__ import annotations

import asyncio
import io
import json
import logging
from pathlib import Path
from urllib.parse import urlencode

import pydantic
import pytest

from recipes import Client, ConfigStore, Flag, HotConfig
from recipes.ctl.cli import main
from tests.recipes.config.commands import store_schemas
from tests.recipes.conftest import not_through_proxy
from tests.recipes.ctl.console.form_client import FormClient
from tests.recipes.ctl.console.samples import Settings, store_schema
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.asyncio,
    not_through_proxy("does not answer progress requests"),
    pytest.mark.one_server_suffices,
]

PASSWORD = "hunt3r"

DOCUMENTS = {
    "app": '{"db": {"host": "%(host)s", "password": "%(password)s"}}',
    "app.yaml": "base: &b\n  password: %(password)s  # was %(password)s-old\ndb:\n  <<: *b\n  host: %(host)s\n",
    "app.toml": '[db]\nhost = "%(host)s"\npassword = "%(password)s"\n',
}


class PlainDatabase(pydantic.BaseModel):
    host: str = "db"
    password: str = ""


class PlainSettings(pydantic.BaseModel):
    db: PlainDatabase = PlainDatabase()
    beta: Flag = Flag()


class Operator:
    """Runs commands and opens pages, and fails if any of them shows the password."""

    def __init__(self, endpoint: str, namespace: str, person: FormClient) -> None:
        self.endpoint = endpoint
        self.namespace = namespace
        self.person = person

    async def kvctl(self, *words: object, stdin: str = "", code: int = 0) -> str:
        screen = io.BytesIO()
        command = [*map(str, words), "--endpoints", self.endpoint]
        command += [f"--command-timeout={SECONDS_MAX}s", f"--dial-timeout={SECONDS_MAX}s"]
        command += ["--namespace", self.namespace] if words[0] == "config" else []
        ended = await asyncio.to_thread(main, command, io.BytesIO(stdin.encode()), screen, screen, {})
        output = screen.getvalue().decode()
        assert ended == code, output
        assert PASSWORD not in output, words
        return output

    async def page(self, path: str, **query: object) -> str:
        await self.person.get(f"{path}?{urlencode(query)}")
        assert self.person.status == 200, self.person.text
        assert PASSWORD not in self.person.body, (path, query)
        return self.person.text


@pytest.fixture
def operator(endpoint: str, namespace: str, ann: FormClient) -> Operator:
    return Operator(endpoint, namespace, ann)


@pytest.mark.parametrize("percent", ["", "10"])
async def test_console_refuses_a_first_document_without_the_values_of_the_program(
    kv: Client, ann: FormClient, namespace: str, percent: str
) -> None:
    await store_schemas(kv, "app", PlainSettings(db=PlainDatabase(host="prod-db")), None)
    await ann.get(f"/configurations/publish?{urlencode({'key': namespace + 'app'})}")
    await ann.press("Preview changes", document="{}", percent=percent)
    assert "the value that the program gives db is not stored yet" in ann.text

    # The write checks again, because a process may have stored its schema since the preview.
    await ann.press("Preview changes", document='{"db": {"host": "prod-db"}}')
    await ann.send(ann.buttons()[0][1], step="publish", document="{}")
    assert "the value that the program gives db is not stored yet" in ann.text
    assert await ConfigStore(kv, "app").history() == []


@pytest.mark.parametrize(("key", "tree"), [*((key, "") for key in DOCUMENTS), ("app", "yes")])
async def test_config_secret_appears_in_no_kvctl_output_console_page_or_log(
    kv: Client, operator: Operator, caplog: pytest.LogCaptureFixture, tmp_path: Path, key: str, tree: str
) -> None:
    caplog.set_level(logging.DEBUG, "recipes")
    store = ConfigStore(kv, key, tree=bool(tree))
    namespace = operator.namespace

    def document(host: str) -> str:
        return DOCUMENTS[key] % {"host": host, "password": f"{PASSWORD}-{host}"}

    async def config(command: str, *words: object, stdin: str = "", code: int = 0) -> str:
        return await operator.kvctl("config", command, key, *words, *["--tree"] * bool(tree), stdin=stdin, code=code)

    # This version is published before any schema marks the secret fields.
    first = await store.publish(document("first"))
    async with HotConfig(kv, key, model=Settings, tree=bool(tree)) as app:
        await eventually(lambda: kv.get(f"{key}@schema"))
        assert "<secret, changed>" in await config("publish", "--wait=0", stdin=document("second"))
        await config("publish", stdin=document("broken") + "]: [", code=1)
        await config("set", f"db.password={PASSWORD}-set", "--wait=0")
        await config("rollback", first, "--with-secrets", "--wait=0")
        await app.wait_for(lambda now: now.db.host == "first", timeout=SECONDS_MAX)
        await operator.kvctl("snapshot", "save", tmp_path / "old.db")
        rejected = await store.publish(document("rejected"))
        await eventually(store.refusals)
        await config("stage", "--label=zone=none", "--wait=0", stdin=document("canary"))

    # Simulate an older report, which contains the validator's message without redaction.
    report = {"version": rejected, "reason": f"bad {PASSWORD}-rejected", "when": "2026-01-01T00:00:00+00:00"}
    await kv.put(f"{key}@refused/0-old", json.dumps(report))
    for format in ("simple", "json", "table"):
        assert "bad <secret>" in await config("history", "-w", format)
    for format in ("simple", "json"):
        assert "<secret>" in await config("get", "-w", format)
        assert "<secret>" in await config("get", "db", "-w", format)
        assert "<secret, changed>" in await config("diff", first, "-w", format)

    named = {"in": namespace, "key": key, "tree": tree}
    assert "<secret, changed>" in await operator.page("/configurations", **named, old=first, new=rejected)
    assert "<secret>" in await operator.page("/configurations/publish", **named)
    assert "<secret, changed>" in await operator.page("/configurations/publish", **named, back=first)
    assert "bad <secret>" in await operator.page("/", **{"in": namespace})
    for item in await kv.range("", prefix=True):
        for path in ("/keys", "/keys/edit", "/keys/delete"):
            await operator.page(path, key=namespace + item.key)
    stored_at = namespace + (f"{key}/db/password" if tree else key)
    assert "<secret, changed>" in await operator.page("/keys", key=stored_at, old=first, new=rejected)
    assert "Restore" in await operator.page("/keys/restore", key=stored_at, revision=first)
    for wanted, is_found in (("password", True), (PASSWORD[:-1], False)):
        await operator.page("/search", **{"for": wanted}, below=namespace)
        assert bool(operator.person.links("/keys?key=")) == is_found

    for prefix in (namespace, stored_at):
        assert "<secret" in await operator.kvctl("snapshot", "diff", tmp_path / "old.db", prefix)
    # This also deletes the schema and the history, which mark the secret fields.
    deleted = (await kv.delete("", prefix=True)).revision
    for prefix in (namespace, stored_at):
        assert "<secret>" in await operator.kvctl("snapshot", "diff", tmp_path / "old.db", prefix)
        for source in ([], ["--rev", rejected], ["--from", tmp_path / "old.db"]):
            assert "<secret>" in await operator.kvctl("undelete", prefix, "--dry-run", *source)
    assert "<secret>" in await operator.page("/keys/undelete", below=namespace, revision=deleted)
    await operator.page("/keys", key=stored_at)
    assert "<secret>" in await operator.page("/keys", key=stored_at, revision=rejected)

    assert "cannot log in with <secret>" in caplog.text
    assert PASSWORD not in caplog.text


async def test_config_field_stays_redacted_if_any_earlier_version_marked_it_secret(
    kv: Client, operator: Operator
) -> None:
    await ConfigStore(kv, "app", secrets=[("pin",)]).publish({"pin": "old"})
    # Publish more versions than fit into one page of the history.
    for number in range(12):
        await ConfigStore(kv, "app", secrets=[]).publish({"pin": f"{PASSWORD}-{number}"})
    assert "<secret>" in await operator.kvctl("config", "get", "app")
    assert "<secret>" in await operator.page("/keys", key=operator.namespace + "app")
    assert PASSWORD not in repr(await ConfigStore(kv, "app").history())


async def test_config_field_stays_secret_when_another_model_replaces_the_schema(kv: Client, operator: Operator) -> None:
    await kv.put("app", json.dumps({"db": {"password": PASSWORD}, "beta": {"enabled": True, "allow": [PASSWORD]}}))
    await store_schema(kv, "app")
    await store_schema(kv, "app", PlainSettings)
    assert "<secret>" in await operator.kvctl("config", "get", "app")
    assert "<secret>" in await operator.page("/configurations", **{"in": operator.namespace}, key="app")


async def test_console_edits_and_rolls_back_without_showing_secrets(kv: Client, operator: Operator) -> None:
    await store_schema(kv, "app.yaml")
    store = ConfigStore(kv, "app.yaml")
    original = DOCUMENTS["app.yaml"] % {"host": "first", "password": PASSWORD}
    first = await store.publish(original)
    ann = operator.person
    named = {"in": operator.namespace, "key": "app.yaml"}

    await operator.page("/configurations/publish", **named)
    form = ann.form("/configurations/publish")
    assert PASSWORD not in await ann.send(form, document=form.fields["document"].replace("first", "second"))
    assert PASSWORD not in await ann.send(ann.form("/configurations/publish"), step="publish")
    assert (await kv.get("app.yaml")).text == original.replace("first", "second")

    await operator.page("/configurations/publish", **named, back=first)
    await ann.send(ann.form("/configurations/publish"), step="publish")
    assert (await kv.get("app.yaml")).text == original

    for path, query in (("/configurations/publish", named), ("/keys/edit", {"key": operator.namespace + "app.yaml"})):
        await operator.page(path, **query)
        (reveal,) = [link for link in ann.links(path) if "reveal" in link]
        assert f"# was {PASSWORD}-old" in await ann.get(reveal)


@pytest.mark.parametrize(("answer", "password"), [("keep", "fresh"), ("restore", "leaked")])
async def test_rollback_asks_whether_to_keep_a_changed_secret(
    kv: Client, operator: Operator, answer: str, password: str
) -> None:
    store = ConfigStore(kv, "app", secrets=[("password",)])
    first = await store.publish({"host": "old", "password": f"{PASSWORD}-leaked"})
    second = await store.publish({"host": "new", "password": f"{PASSWORD}-fresh"})
    ann = operator.person
    question = await operator.page("/configurations/publish", **{"in": operator.namespace}, key="app", back=first)
    assert f"The secret in password has changed since version {first}." in question
    assert 'value="publish"' not in ann.body
    form = ann.form("/configurations/publish")
    await ann.send(form, step="publish")
    assert (await store.current()).version == second

    review = await ann.send(form, secrets=answer)
    assert ("secret, changed" in review) is (answer == "restore")
    assert PASSWORD not in review
    await ann.send(ann.form("/configurations/publish"), step="publish")
    assert (await kv.get("app")).json() == {"host": "old", "password": f"{PASSWORD}-{password}"}
