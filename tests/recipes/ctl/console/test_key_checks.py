"""Which checks apply to a new value of a key, and what the first version of a configuration starts from."""

from __future__ import annotations

import json

import pytest
from pydantic import BaseModel

from recipes import ConfigInvalidError, ConfigStore, Flag
from recipes.config.admin.command_store import CommandStore
from recipes.config.json_schema.schema import DOCUMENT_FORMAT_MARK, LAYOUT_MARK
from recipes.config.keys import schema_key
from recipes.config.model.binding import Binding
from recipes.ctl.console.key_checks import KeyChecks
from recipes.ctl.inventory.configurations import locate
from recipes.ctl.inventory.secret_mask import SecretMask
from recipes.ctl.operations.config_checks import PROGRAM_VALUE, first_document

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

TREE = {LAYOUT_MARK: "tree"}


class Pool(BaseModel):
    size: int = 1
    beta: Flag = Flag()


class Database(BaseModel):
    pool: Pool = Pool()


class Shop(BaseModel):
    limit: int = 10
    db: Database = Database()


async def declare(kv, key, marks=None, default=None):
    """Store the schema of a program, without running one."""
    await kv.put(schema_key(key), Binding(key, Shop, "json").shared_schema(default or Shop()) | (marks or {}))


async def checks_of(kv, key):
    mask = SecretMask()
    await mask.read(kv, [key])
    return await KeyChecks.read(kv, key, mask)


@pytest.mark.parametrize(
    ("key", "old", "new", "warns"),
    [
        (b"k", b'{"a": 1}', b"{", True),
        (b"k", b'{"a": 1}', b"[]", False),
        (b"k", b"plain text", b"{", False),
        (b"k", None, b"{", False),
        (b"k.yaml", None, b"{", True),
        (b"k.yaml", None, b"\xff\x00", False),
    ],
)
async def test_ordinary_key_must_parse_only_if_its_name_or_old_value_suggests_a_format(key, old, new, warns):
    warnings = await KeyChecks(key, None).warnings(old, new)
    assert ["no longer valid" in one for one in warnings] == ([True] if warns else [])


@pytest.mark.parametrize(
    ("new", "warning"),
    [
        (b"{", "The value is no longer valid JSON"),
        (b'{"limt": 1}', "Unknown field limt: did you mean limit?"),
        (b'{"zzz": 1}', "Unknown field zzz."),
    ],
)
async def test_first_document_is_checked_against_its_format_and_schema(kv, new, warning):
    await declare(kv, "c")
    checks = await checks_of(kv, b"c")
    await checks.refuse_accidents(new)
    (found,) = await checks.warnings(None, new)
    assert found.startswith(warning)


async def test_field_of_a_tree_need_not_be_json(kv):
    await declare(kv, "c", TREE)
    (warning,) = await (await checks_of(kv, b"c/limit")).warnings(None, b"many")
    assert warning.startswith("Applications would reject it: limit")


async def test_binary_value_of_a_field_gets_a_warning_but_is_not_refused(kv):
    await declare(kv, "c", TREE)
    checks = await checks_of(kv, b"c/limit")
    await checks.refuse_accidents(b"\xff")
    (warning,) = await checks.warnings(None, b"\xff")
    assert warning.startswith("Applications would reject it: limit")


@pytest.mark.parametrize(
    ("marks", "key", "format"), [({DOCUMENT_FORMAT_MARK: "toml"}, b"c", "toml"), (TREE, b"c/rules.yaml", "yaml")]
)
async def test_document_has_its_recorded_format_and_a_field_that_of_its_name(kv, marks, key, format):
    await declare(kv, "c", marks)
    assert (await checks_of(kv, key)).format == format


async def test_own_key_of_a_tree_is_no_document_until_it_is_stored(kv):
    await declare(kv, "c", TREE)
    assert await (await checks_of(kv, b"c")).warnings(None, b"{") == []


async def test_field_belongs_to_its_tree_although_a_nearer_key_has_a_canary_marker(kv):
    await declare(kv, "c", TREE)
    await kv.put("c/limit@staged", "{}")
    with pytest.raises(ConfigInvalidError, match="still has the placeholder"):
        await (await checks_of(kv, b"c/limit")).refuse_accidents(PROGRAM_VALUE.encode())


@pytest.mark.parametrize(("old", "new"), [("# nothing yet\n", ""), ("limit: 1\n", "limit: 2  # raised\n")])
async def test_document_may_stay_empty_or_have_a_comment_beside_a_value(kv, old, new):
    await declare(kv, "c.yaml")
    await kv.put("c.yaml", old)
    checks = await checks_of(kv, b"c.yaml")
    await checks.refuse_accidents(new.encode())
    assert await checks.warnings(old.encode(), new.encode()) == []


async def test_json_document_is_not_emptied_although_an_empty_text_does_not_parse(kv):
    await ConfigStore(kv, "c").publish({"limit": 1})
    with pytest.raises(ConfigInvalidError, match="the document is empty"):
        await (await checks_of(kv, b"c")).refuse_accidents(b"# nothing")


@pytest.mark.parametrize(
    ("default", "draft"),
    [(Shop(), None), (Shop(db={"pool": {"size": 2}}), {"db": {"pool": {"size": PROGRAM_VALUE}}})],
    ids=["class defaults", "nested preset"],
)
async def test_first_version_starts_with_the_presets_at_any_depth(kv, default, draft):
    await declare(kv, "c", default=default)
    store = CommandStore(kv, "c", format=None, tree=False, warn=pytest.fail, dry_run=True)
    assert await first_document(store) == ("" if draft is None else json.dumps(draft, indent=2) + "\n")


async def test_first_version_starts_with_the_value_of_a_nested_flag(kv):
    await declare(kv, "c", default=Shop(db={"pool": {"beta": Flag(enabled=True)}}))
    store = CommandStore(kv, "c", format=None, tree=False, warn=pytest.fail, dry_run=True)
    assert json.loads(await first_document(store))["db"]["pool"]["beta"]["enabled"] is True


async def test_configuration_without_a_record_is_a_tree_if_it_has_only_fields(kv):
    for key in ("document", "tree/limit", "both", "both/limit"):
        await kv.put(key, "1")
    await declare(kv, "declared", TREE)
    found = await locate(kv, ["document", "tree", "both", "nothing", "declared"])
    assert [one.key for one in found if one.is_tree] == ["tree", "declared"]
