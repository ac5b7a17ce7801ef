"""An edit never changes a stored field that it does not name, and ``--dry-run`` says what it then does."""

from __future__ import annotations

import io
import re
import uuid
from typing import Any, NamedTuple

import pytest
import yaml
from hypothesis import HealthCheck, event, example, given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, Field, create_model

from recipes import ConfigInvalidError, sync
from recipes.config.json_schema.bases import leaves
from recipes.ctl.cli import main
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.one_server_suffices]

ALIASED = "site: &site {signup: 1, limit: 5}\nstaging: {<<: *site, limit: 6}\nbackup: *site\n"


class Site(BaseModel):
    signup: int = 1
    limit: int = 5


class Release(NamedTuple):
    """A deploy may tighten ``pool``, remove ``extra``, and pass another price as ``default=``."""

    pool_max: int = 500
    has_extra: bool = True
    price: int = 10

    def default(self) -> Any:
        fields: dict[str, Any] = dict.fromkeys(("site", "staging", "backup"), (Site, Site()))
        fields |= {"extra": (int, 0)} if self.has_extra else {}
        model = create_model(
            "Settings",
            pool=(int, Field(4, le=self.pool_max)),
            price=(int, 10),
            level=(int, 0),
            limits=(dict[str, int], {"free": 1, "pro": 9}),
            **fields,
        )
        return model(price=self.price)


class Outcome(NamedTuple):
    code: int
    out: str
    err: str


class Shop:
    """One running program, and an operator with ``kvctl``."""

    def __init__(self, kv: sync.Client, options: list[str]) -> None:
        self._kv = kv
        self._options = options
        self.key = f"{uuid.uuid4().hex}.yaml"
        self.store = sync.ConfigStore(kv, self.key)
        self.config: Any = None

    def deploy(self, release: Release) -> None:
        self.stop()
        # Delete the old schema, so that the wait below ends only when the new one is stored.
        self._kv.delete(f"{self.key}@schema")
        self.default = release.default()
        self.config = sync.HotConfig(self._kv, self.key, model=type(self.default), default=self.default).open()
        until(self.store.schema)
        self.settle()

    def stop(self) -> None:
        if self.config is not None:
            self.config.close()
            self._kv.delete(f"{self.key}@refused/", prefix=True)

    def publish(self, document: str) -> None:
        self.store.publish(document)
        self.settle()

    def settle(self) -> None:
        """Wait until the program has applied the active version, or has reported its rejection."""
        if (item := self._kv.get(self.key)) is not None:
            until(lambda: self.config.version == item.mod_revision or self.store.refusals())

    def kvctl(self, command: str, *words: str) -> Outcome:
        out, err = io.BytesIO(), io.BytesIO()
        code = main(["config", command, self.key, *words, "--wait=0s", *self._options], io.BytesIO(), out, err, {})
        self.settle()
        return Outcome(code, out.getvalue().decode(), err.getvalue().decode())

    def stored(self) -> dict[str, Any]:
        item = self._kv.get(self.key)
        return {} if item is None else by_name(yaml.safe_load(item.text))

    def used(self) -> dict[str, Any]:
        return by_name(self.config.current.model_dump())


def by_name(plain: Any) -> dict[str, Any]:
    return {".".join(path): value for path, value in leaves(plain)}


def changed(before: dict[str, Any], after: dict[str, Any]) -> set[str]:
    return {name for name in before | after if before.get(name) != after.get(name)}


def is_related(name: str, other: str) -> bool:
    return f"{name}.".startswith(f"{other}.") or f"{other}.".startswith(f"{name}.")


@pytest.fixture
def new_shop(endpoint: str, namespace: str) -> Any:
    with sync.Client(endpoint, namespace=namespace) as kv:
        yield lambda: Shop(kv, ["--endpoints", endpoint, "--namespace", namespace])


@pytest.fixture
def shop(new_shop: Any) -> Any:
    shop = new_shop()
    shop.deploy(Release())
    yield shop
    shop.stop()


FIELDS = st.sampled_from(["pool", "price", "level", "extra", "limits.pro", "limits.new", "site.signup", "backup.limit"])
RELEASES = st.builds(Release, st.sampled_from([100, 500]), st.booleans(), st.sampled_from([5, 10]))
EDITS = st.one_of(
    st.tuples(st.just("set"), FIELDS, st.sampled_from(["2", "3", "200"])),
    st.tuples(st.just("set"), st.just("limits"), st.sampled_from(["{}", '{"free":2}'])),
    st.tuples(st.just("unset"), FIELDS | st.sampled_from(["limits", "site"]), st.just("")),
)
DOCUMENTS = st.sampled_from(["pool: 8", "pool: 200", "pool: 200\nprice: 12\nextra: 1", "limits: {pro: 20}", ALIASED])


@settings(max_examples=12, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.lists(st.tuples(st.none() | DOCUMENTS, st.none() | RELEASES, EDITS), min_size=3, max_size=6))
@example([("pool: 200", Release(pool_max=100), ("set", "level", "2"))])
@example([("pool: 200\nprice: 12\nextra: 1", Release(100, has_extra=False), ("unset", "price", ""))])
@example([("limits: {pro: 20}", None, ("set", "price", "2")), (None, Release(price=5), ("unset", "price", ""))])
@example([(ALIASED, None, ("set", "site.signup", "2")), (None, None, ("unset", "site", ""))])
def test_edit_changes_only_what_it_names_and_what_its_preview_says(new_shop: Any, steps: list[Any]) -> None:
    shop = new_shop()
    shop.deploy(Release())
    # Publish a document that every release accepts, because a stricter release needs one valid version to start.
    shop.publish("{}")
    try:
        for document, release, edit in steps:
            if document is not None:
                shop.publish(document)
            if release is not None:
                shop.deploy(release)
            check_edit(shop, *edit)
    finally:
        shop.stop()


def check_edit(shop: Shop, command: str, name: str, value: str) -> None:
    word = f"{name}={value}" if value else name
    stored, used = shop.stored(), shop.used()
    was_rejected = shop.config.last_error is not None
    had_aliases = stored and "*site" in shop.store.current().document
    preview = shop.kvctl(command, word, "--dry-run")
    assert shop.stored() == stored
    outcome = shop.kvctl(command, word)
    assert (outcome.code, outcome.err.partition("note:")[0]) == (preview.code, preview.err)
    differing = changed(stored, shop.stored())
    if outcome.code:
        event("refused after a rejection" if "no process accepts" in outcome.err else "refused")
        assert not differing
        return

    restored = {"pool"} if was_rejected and "also restores pool from" in outcome.err else set()
    event("recovered" if restored else "stored")
    assert {one for one in differing if not is_related(one, name)} <= restored
    previewed = re.findall(r"^(?:set|changed|reset|removed) ([\w.]+)", preview.out, re.MULTILINE)
    assert all(any(is_related(one, line) for line in previewed) for one in differing)
    assert all(any(is_related(one, line) for one in differing) for line in previewed)
    if had_aliases and name.partition(".")[0] not in ("site", "staging", "backup") and not restored:
        assert "*site" in shop.store.current().document
    if not was_rejected:
        assert all(is_related(one, name) for one in changed(used, shop.used()))
    if f"reset {name} to its default" in preview.out and shop.config.last_error is None:
        expected = {one: value for one, value in by_name(shop.default.model_dump()).items() if is_related(one, name)}
        assert expected.items() <= shop.used().items()
        assert expected


@pytest.mark.parametrize("way", ["keep", "discard", "unchecked"])
def test_edit_after_a_stricter_deploy_is_refused_with_advice_that_works(shop: Shop, way: str) -> None:
    for document in ("pool: 8", "pool: 200", "pool: 200\nprice: 12\nsite: {signup: 0}"):
        shop.publish(document)
    before = shop.stored()
    shop.deploy(Release(pool_max=100))
    code, _, error = shop.kvctl("set", "level=1")
    assert (code, shop.stored()) == (1, before)
    assert "would also discard the changes to price, site.signup." in error
    with pytest.raises(ConfigInvalidError, match="would also discard"):
        shop.config.update(level=1)
    if way == "keep":
        shop.kvctl("set", "level=1", "pool=100")
        assert shop.stored() == before | {"level": 1, "pool": 100}
    elif way == "discard":
        shop.kvctl("rollback", re.search(r"roll back to version (\d+)", error)[1])
        shop.kvctl("set", "level=1")
        assert shop.stored() == {"pool": 8, "level": 1}
    else:
        assert "may not reach" in shop.kvctl("set", "level=1", "--unchecked").err
        assert shop.stored() == before | {"level": 1}


def test_recovery_restores_and_names_only_the_rejected_field(shop: Shop) -> None:
    shop.publish("pool: 8\nprice: 12")
    shop.publish("pool: 900\nprice: 12\nlevel: 2")
    assert "also restores pool from version" in shop.kvctl("set", "level=1").err
    assert shop.stored() == {"pool": 8, "price": 12, "level": 1}


def test_unset_refuses_the_class_default_in_place_of_the_default_argument(shop: Shop) -> None:
    shop.publish("price: 7\nlevel: 1")
    shop.deploy(Release(price=5))
    assert "passes as default=" in shop.kvctl("unset", "price").err
    assert shop.kvctl("unset", "level").code == 0
    assert shop.stored() == {"price": 7}


def test_preview_tells_entries_of_a_mapping_from_fields(shop: Shop) -> None:
    shop.publish("pool: 8")
    assert shop.kvctl("set", "limits={}", "--dry-run").out.startswith("set limits: {}\n")
    shop.publish("limits: {free: 2, pro: 20}")
    _, out, err = shop.kvctl("unset", "limits.pro", "--dry-run")
    assert out.startswith("removed limits.pro: was 20\n")
    assert "warning" not in err
    assert shop.kvctl("unset", "limits.pro").err == ""
    assert shop.stored() == {"limits.free": 2}


def test_preview_shows_a_change_that_only_the_canary_gets(shop: Shop) -> None:
    shop.publish("pool: 8")
    shop.store.stage("pool: 9", labels={"zone": "a"})
    assert shop.kvctl("set", "pool=8", "--dry-run").out.startswith("in the canary version, changed pool: 9 -> 8\n")


@pytest.mark.parametrize(
    ("edit", "warning"),
    [
        ("site.signup=0", "and staging.signup, backup.signup will not follow"),
        ("site.limit=0", "and backup.limit will not follow"),
    ],
)
def test_edit_names_the_fields_that_lose_their_yaml_alias(shop: Shop, edit: str, warning: str) -> None:
    shop.publish(ALIASED)
    before = shop.stored()
    assert warning in shop.kvctl("set", edit).err
    assert changed(before, shop.stored()) == {edit.partition("=")[0]}


def test_edit_of_an_alias_keeps_the_other_aliases(shop: Shop) -> None:
    shop.publish(ALIASED)
    assert shop.kvctl("set", "backup.limit=0").err == ""
    assert "<<: *site" in shop.store.current().document
