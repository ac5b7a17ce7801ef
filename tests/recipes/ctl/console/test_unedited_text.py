"""Whatever the operator did not edit stays byte for byte, in every format, layout and editor."""

from __future__ import annotations

import json
import random
import re
from urllib.parse import urlencode

import pydantic
import pytest

from recipes import Client, ConfigStore, Flag
from tests.recipes.ctl.console.form_client import FormClient
from tests.recipes.ctl.console.samples import store_schema

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

PASSWORD = "hunt3r"
DOCUMENTS_PER_EDITOR = 25
BANNERS = ("Big sale today", "a, b: [c]  {d}", "</textarea> &amp; é", "  # padded ")


class Settings(pydantic.BaseModel):
    banner: str = ""
    size: int = 0
    password: pydantic.SecretStr = pydantic.SecretStr("")
    beta: Flag = Flag()


def random_document(draw: random.Random, ending: str) -> str:
    """Return a document with the size 41, in a random layout."""
    fields = [("banner", json.dumps(draw.choice(BANNERS), ensure_ascii=False)), ("size", "41")]
    fields += [("password", f'"{PASSWORD}"'), ("ratio", "1.50"), ("ports", draw.choice(["[80,443]", "[ 80, 443 ]"]))]
    draw.shuffle(fields)
    if ending == ".json" or (ending == ".yaml" and draw.random() < 0.3):
        comma, colon = draw.choice([(", ", ": "), (",", ":"), (" ,  ", " : "), (",\n    ", ": ")])
        text = "{" + comma.join(f'"{name}"{colon}{value}' for name, value in fields).replace("[80,443]", "[]") + "}"
    else:
        sign = draw.choice([": ", ":   "] if ending == ".yaml" else ["=", " = "])
        tails = ["", "  ", f"  # was {PASSWORD}-old", "\n", "\n# note"]
        text = "\n".join(f"{name}{sign}{value}{draw.choice(tails)}" for name, value in fields)
    text = draw.choice(["", "", "\n"]) + text + draw.choice(["", "", "\n", "\n\n"])
    line_endings = draw.choice([["\n"], ["\r\n"], ["\n", "\r\n"]])
    return re.sub("\n", lambda _: draw.choice(line_endings), text)


async def submit(ann: FormClient, path: str, field: str, old: str, new: str) -> None:
    """Replace some text in an editor, and go through the preview twice."""
    text = ann.form(path).fields[field]
    assert old in text
    await ann.press("Preview changes", **{field: re.sub(r"\r?\n", "\r\n", text.replace(old, new))})
    await ann.press("Continue editing")
    await ann.press("Preview changes")
    await ann.send(ann.buttons()[0][1], step="write" if field == "value" else "publish")
    assert "Saved" in ann.text or "Published" in ann.text, ann.text


@pytest.fixture(autouse=True)
def _no_wait_for_rejections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("recipes.ctl.console.pages.configurations.REFUSAL_SECONDS", 0.001)


@pytest.mark.parametrize("editor", ["key", "configuration", "configuration with secrets"])
async def test_form_changes_only_what_was_edited(kv: Client, ann: FormClient, namespace: str, editor: str) -> None:
    path, field = ("/keys/edit", "value") if editor == "key" else ("/configurations/publish", "document")
    for seed in range(DOCUMENTS_PER_EDITOR):
        draw = random.Random(seed)
        ending = draw.choice([".json", ".yaml", ".toml"])
        key, stored = f"app{seed}{ending}", random_document(draw, ending)
        await ConfigStore(kv, key, secrets=[("password",)] if "secrets" in editor else []).publish(stored)
        for size in ("41", "42"):
            await ann.get(f"{path}?{urlencode({'key': namespace + key})}")
            assert "secrets" not in editor or PASSWORD not in ann.body
            if "in hexadecimal" in ann.text:
                await submit(ann, path, field, b"41".hex(" "), size.encode().hex(" "))
            else:
                await submit(ann, path, field, "41", size)
            item = await kv.get(key)
            assert item is not None
            assert item.value.decode() == stored.replace("41", size), seed


@pytest.mark.parametrize(
    ("stored", "typed", "expected"),
    [
        ("pin: 1234  # old\nsize:  1\n", "size: 2 # new", "pin: 1234  # old\nsize:  2  # new\n"),
        ("pin: 1234\nsize: 1\n", "size: 1 # new", "pin: 1234\nsize: 1  # new\n"),
        ("pin: 1234  # check\nsize: 1\n", "size: 2 # check", "pin: 1234  # check\nsize: 2  # check\n"),
        ("pin: 1234\nsize: 1  # check\n", "size: 2 # check", "pin: 1234\nsize: 2  # check\n"),
    ],
)
async def test_comment_that_is_typed_beside_a_hidden_secret_is_stored(
    kv: Client, ann: FormClient, namespace: str, stored: str, typed: str, expected: str
) -> None:
    await ConfigStore(kv, "app.yaml", secrets=[("pin",)]).publish(stored)
    await ann.get(f"/configurations/publish?key={namespace}app.yaml")
    await submit(ann, "/configurations/publish", "document", "size: 1", typed)
    assert (await kv.get("app.yaml")).text == expected  # type: ignore[union-attr]


@pytest.mark.parametrize(
    ("key", "stored", "switched"),
    [
        ("app.yaml", "# top\nbeta: {enabled: false}  # why\n", "# top\nbeta: {enabled: true}  # why\n"),
        ("app.toml", "# top\r\n[beta]\r\nenabled=false # why", "# top\r\n[beta]\r\nenabled=true # why"),
        ("app", '{"size":1,"beta":{"enabled":false}}', '{"size":1,"beta":{"enabled":true}}'),
        (
            "app.yaml",
            "beta:\n    percent: 5  # why\n    enabled: no\n",
            "beta:\n    percent: 5  # why\n    enabled: true\n",
        ),
    ],
)
async def test_flag_switch_changes_only_its_value_also_in_the_canary(
    kv: Client, ann: FormClient, namespace: str, key: str, stored: str, switched: str
) -> None:
    await store_schema(kv, key, Settings)
    store = ConfigStore(kv, key)
    await store.publish(stored)
    await store.stage(stored, percent=10)
    await ann.get(f"/configurations?in={namespace}&key={key}")
    await ann.send(ann.form("/configurations"))
    current, staged = await store.current(), await store.staged()
    assert current is not None
    assert staged is not None
    assert (current.document, staged.document) == (switched, switched)


async def test_invalid_percentage_keeps_the_draft(kv: Client, ann: FormClient, namespace: str) -> None:
    await store_schema(kv, "app", Settings)
    await ann.get(f"/configurations?in={namespace}&key=app")
    assert "from 0 to 100" in await ann.press("Set", percent="120")
    assert 'value="120"' in ann.body
    await ann.get(ann.link("/configurations/publish"))
    assert "Enter a percentage" in await ann.press("Preview changes", document='{"size": 7}', percent="ten")
    assert (ann.status, ann.form("/configurations/publish").fields["document"]) == (400, '{"size": 7}')
    assert 'value="ten"' in ann.body


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le"])
async def test_byte_order_mark_and_its_encoding_survive_an_edit_and_a_switch(
    kv: Client, ann: FormClient, namespace: str, encoding: str
) -> None:
    stored = "\ufeffsize = 41 # é\r\nbeta.enabled = false\r\n"
    await store_schema(kv, "app.toml", Settings)
    await kv.put("app.toml", stored.encode(encoding))
    await ann.get(f"/configurations/publish?key={namespace}app.toml")
    await submit(ann, "/configurations/publish", "document", "41", "42")
    await ann.send(ann.form("/configurations"))
    item = await kv.get("app.toml")
    assert item is not None
    assert item.value == stored.replace("41", "42").replace("false", "true").encode(encoding)


async def test_key_editor_does_not_call_a_byte_order_mark_invalid(kv: Client, ann: FormClient, namespace: str) -> None:
    await kv.put("app.toml", "\ufeffsize = 41")
    await ann.get(f"/keys/edit?key={namespace}app.toml")
    await ann.press("Preview changes", value="\ufeffsize = 42")
    assert "size = 42" in ann.text
    assert "no longer valid" not in ann.text


@pytest.mark.parametrize(
    ("key", "stored", "old", "new"),
    [
        ("app.yaml", "pin: 1234\nroutes:\n  a: 1\n  b: 2\n", "a: 1\n  b: 2", "b: 2\n  a: 1"),
        ("app.toml", "pin = 1234\n\n[routes]\na = 1\nb = 2\n", "a = 1\nb = 2", "b = 2\na = 1"),
    ],
)
async def test_fields_can_be_reordered_beside_a_hidden_secret(
    kv: Client, ann: FormClient, namespace: str, key: str, stored: str, old: str, new: str
) -> None:
    await ConfigStore(kv, key, secrets=[("pin",)]).publish(stored)
    await ann.get(f"/configurations/publish?key={namespace}{key}")
    await submit(ann, "/configurations/publish", "document", old, new)
    assert (await kv.get(key)).text == stored.replace(old, new)  # type: ignore[union-attr]


async def test_hidden_comment_stays_hidden_when_the_last_secret_is_removed(
    kv: Client, ann: FormClient, namespace: str
) -> None:
    await ConfigStore(kv, "app.yaml").publish(f"# The password is {PASSWORD}.\ndb: postgres://u:{PASSWORD}@h/d\n")
    await ann.get(f"/configurations/publish?key={namespace}app.yaml")
    await ann.press("Preview changes", document="db: postgres://u@h/d\r\n")
    assert PASSWORD not in ann.body
    assert "comments are removed" in ann.text
    await ann.press("Publish anyway")
    assert (await kv.get("app.yaml")).text == "db: postgres://u@h/d\n"  # type: ignore[union-attr]


async def test_rollback_that_keeps_a_secret_restores_the_comments_and_layout(
    kv: Client, ann: FormClient, namespace: str
) -> None:
    store = ConfigStore(kv, "app.yaml", secrets=[("pin",)])
    first = await store.publish("# top\npin: 1234\nsize:  1  # why\n")
    await store.publish("pin: 5678\nsize: 2\n")
    await ann.get(f"/configurations/publish?key={namespace}app.yaml&back={first}")
    await ann.press("Keep the current secrets")
    await ann.press("Publish")
    assert (await kv.get("app.yaml")).text == "# top\npin: 5678\nsize:  1  # why\n"  # type: ignore[union-attr]
