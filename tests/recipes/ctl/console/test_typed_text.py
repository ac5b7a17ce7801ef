"""The console stores what was typed, and never takes text that it has prepared for display as input."""

from __future__ import annotations

import html
import json
import random
import re
from urllib.parse import quote, urlencode

import pytest

from kvserver.system.textfile import readable
from recipes import Client, ConfigStore
from recipes.ctl.console.search import parts_of, search
from recipes.ctl.console.urls import Query, RequestError
from recipes.ctl.inventory.summaries import brief
from recipes.testing import EmbeddedNode
from tests.recipes.ctl.console.form_client import FormClient
from tests.recipes.ctl.console.visitors import own_node, visitor

__all__ = ["own_node", "visitor"]

pytestmark = [pytest.mark.slow, pytest.mark.one_server_suffices]

ORDINARY = ["営業\u3000東京", "prix\xa0fixe", "می\u200cشود", "👩\u200d💻", "1\u202f000", "\U0001fae8", "e\u0301"]
SCOTLAND = "\U0001f3f4\U000e0067\U000e0062\U000e0073\U000e0063\U000e0074\U000e007f"
HIDDEN = ["a\u202eb", "ad\u200dmin", "a\u200bb", "a\u2028b", "a\x85b", "a\u2066b", "a\U000e0067b", "a\xadb"]
PIECES = [*ORDINARY, *HIDDEN, SCOTLAND, "\u3000", "\xa0", "Москва", "שלום", "\\u3000", "&amp;", "<b>", '"', "%41", "+"]


def field(person: FormClient, name: str) -> str:
    """Return what a visible field holds."""
    return html.unescape(re.search(rf'<input (?:type="search" )?name="{name}" value="(.*?)"', person.body)[1])


@pytest.mark.parametrize("text", [*ORDINARY, SCOTLAND])
def test_ordinary_text_is_shown_as_it_is(text: str) -> None:
    assert (readable(text), readable(f"{text}\n"), brief(text.encode())) == (text, f"{text}\\n", text)


@pytest.mark.parametrize("text", HIDDEN)
def test_invisible_and_direction_characters_are_escaped(text: str) -> None:
    assert readable(text) == text.encode("unicode_escape").decode()


def test_long_text_is_not_cut_inside_a_character() -> None:
    assert brief(("a" + "😀" * 200).encode()) == "a" + "😀" * 100 + " …"


@pytest.mark.asyncio
@pytest.mark.parametrize("seed", range(2))
async def test_every_form_stores_the_bytes_that_were_typed(
    own_node: EmbeddedNode, visitor: FormClient, seed: int
) -> None:
    draw = random.Random(seed)

    def text() -> str:
        return "".join(draw.choices(PIECES, k=draw.randint(2, 4)))

    async with Client(own_node.endpoint, timeout=30) as kv:
        for _ in range(4):
            folder, name, value, user, role, why = f"{text()}/", text(), text(), text(), text(), text()
            await visitor.get(f"/keys/edit?below={quote(folder)}")
            await visitor.press("Preview changes", name=field(visitor, "name") + name, value=value)
            await visitor.press("Write")
            assert (await kv.get(folder + name)).text == value

            await visitor.get(f"/keys/edit?key={quote(folder + name)}")
            await visitor.press("Preview changes", value=visitor.forms()[0].fields["value"] + f"\r\n{why}")
            await visitor.press("Write")
            assert (await kv.get(folder + name)).text == f"{value}\n{why}"

            document = json.dumps({name: value}, ensure_ascii=False)
            await visitor.get(f"/configurations/publish?{urlencode({'in': folder, 'key': user})}")
            await visitor.press("Preview changes", document=document, why=why)
            await visitor.press("Publish")
            current = await ConfigStore(kv.namespaced(folder), user).current()
            assert (current.document, current.why) == (document, why)

            await visitor.get("/users")
            await visitor.press("Add", do="add role", role=role)
            await visitor.press("Add", do="add user", user=user, role=role)
            await visitor.press("Grant", role=role, access="read", keys=folder)
            assert await kv.auth.roles_of(user) == (role,)
            assert [one.key for one in await kv.auth.permissions(role)] == [folder.encode()]

            for path, box in (("/search?", "for"), (f"/users?user={quote(user)}&", "key")):
                await visitor.get(f"{path}{box}={quote(value)}")
                assert field(visitor, box) == value
            await visitor.press("Revoke role")
            await visitor.press("Revoke role")
            assert not await kv.auth.roles_of(user)


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("old", "typed", "new"),
    [
        ('{"a":1}', '{"a": 1, "b": 2}', '{"a": 1, "b": 2}'),
        ('{"a": 1}', '{"a":1,"b":2}', '{"a":1,"b":2}'),
        ('{"a":1}', '{\r\n  "a": 2\r\n}', '{"a":2}'),
        ("[]", "[\r\n80\r\n443\r\n]", "[\n80\n443\n]"),
    ],
)
async def test_only_the_editors_own_indentation_is_removed(
    kv: Client, ann: FormClient, namespace: str, old: str, typed: str, new: str
) -> None:
    await kv.put("k", old)
    await ann.get(f"/keys/edit?key={namespace}k")
    await ann.press("Preview changes", value=typed, step="write")
    assert (await kv.get("k")).text == new


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("word", "sought"), [("Москва", "москва"), ("Straße", "STRASSE"), ("İzmir", "izmir"), ("ΟΔΟΣ", "οδος")]
)
async def test_search_ignores_case_in_every_alphabet(endpoint: str, namespace: str, word: str, sought: str) -> None:
    value = f"{'ß' * 100} {word} {'é' * 100}"
    async with Client(endpoint, timeout=30) as kv:
        await kv.put(f"{namespace}{word}", "1")
        await kv.put(f"{namespace}1", value)
        found = await search(kv, sought.encode(), below=namespace.encode())
    assert [hit.around.decode() for hit in found.hits] == [value[61 : 141 + len(word)], ""]
    assert list(parts_of(f"ß {word}{word}!", sought)) == [("ß ", False), (word, True), (word, True), ("!", False)]


@pytest.mark.asyncio
async def test_name_with_a_no_break_space_can_be_found_and_confirmed(
    kv: Client, ann: FormClient, namespace: str
) -> None:
    lease = await kv.grant_lease(600)
    await kv.put(f"Prix\xa0fixe/{lease:x}", "ann", lease=lease)
    await ann.get(f"/locks?in={namespace}&find=prix%C2%A0")
    assert field(ann, "find") == "prix\xa0"
    await ann.get(ann.link(f"/locks?in={namespace}&lock="))
    await ann.press("Force release")
    assert "The holder is ann (token" in ann.text
    await ann.press("Force release", sure="Prix fixe")
    await kv.revoke_lease(lease)
    assert "Released Prix" in ann.text


def test_number_is_read_as_the_pages_show_it() -> None:
    query = Query(f"shown=1,177&largest={2**63 - 1}&larger={2**63}&odd=1,17")
    assert (query.number("shown"), query.number("largest")) == (1177, 2**63 - 1)
    for name in ("larger", "odd"):
        with pytest.raises(RequestError, match="expected an integer"):
            query.number(name)


@pytest.mark.asyncio
async def test_new_key_goes_into_a_folder_that_no_field_can_hold(kv: Client, ann: FormClient, namespace: str) -> None:
    await ann.get(f"/keys/edit?below={namespace}a%0A%FF/")
    await ann.press("Preview changes", name=field(ann, "name") + "new", value="1")
    await ann.press("Write")
    assert await kv.get(b"a\n\xff/new") is not None
