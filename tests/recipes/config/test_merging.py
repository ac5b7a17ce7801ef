"""A base behaves as if its fields stood in the configuration's own document."""

from __future__ import annotations

import json
from typing import Annotated, Any, Literal

import pytest
from pydantic import AliasChoices, BaseModel, BeforeValidator, Discriminator, Field, Tag, model_validator

from recipes import Client, ConfigStore
from recipes.config.admin.stored_bases import merged_view
from recipes.config.json_schema.bases import Base, declared_only, merge, schema_with_bases, sources
from recipes.config.json_schema.field_type import FieldType, _Variant
from recipes.config.model import binding
from recipes.config.model.binding import Binding
from recipes.config.reading.loader import Invalid, Loader
from tests.recipes.config.generated_models import OWN, Generator

pytestmark = pytest.mark.slow

SEEDS = range(60)


def load(model: Any, *documents: object, format: Any = "json") -> Any:
    bases = [Base(f"base-{number}", format) for number in range(len(documents) - 1)]
    raws = [{b"": (one if isinstance(one, str) else json.dumps(one)).encode()} for one in documents]
    return Loader(Binding("c", model, format), bases, None).load(raws)


def check_split(seed: int) -> None:
    sample = Generator(seed).document()
    layers = [sample.layers.get(layer, {}) for layer in range(OWN + 1)]
    loaded = load(sample.annotation, *layers, format="yaml" if seed % 4 == 0 else "json")
    assert not isinstance(loaded, Invalid), f"seed {seed}: {layers}: {loaded.error}"
    assert loaded.model == sample.annotation.model_validate(sample.whole), f"seed {seed}: {layers}"
    assert not any("validator" in one for one in loaded.omissions), f"seed {seed}: {loaded.omissions}"


def test_split_document_loads_like_the_unsplit_one() -> None:
    for seed in SEEDS:
        check_split(seed)


@pytest.mark.parametrize(
    ("owner", "name", "bug"),
    [
        (FieldType, "are_different_variants", lambda *_: False),
        (FieldType, "synonyms", lambda *_: ()),
        (_Variant, "rules_of", lambda self, name: self._declared.get(name, [] if self.is_model else [{}])),
        (binding, "_forbidden_paths", lambda *_: []),
    ],
    ids=["variants merge", "aliases compete", "extra fields vanish", "foreign fields stay"],
)
def test_split_documents_catch_a_planted_bug(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, bug: Any) -> None:
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(AssertionError, match="seed"):
        test_split_document_loads_like_the_unsplit_one()


class S3(BaseModel, extra="forbid"):
    kind: Literal["s3"] = "s3"
    bucket: str = "files"
    port: int = 443


class Ftp(BaseModel, extra="forbid"):
    kind: Literal["ftp"] = "ftp"
    host: str = "archive"
    port: int = 21


class Broker(BaseModel, extra="allow"):
    host: str = "localhost"


class Settings(BaseModel):
    storage: Annotated[S3 | Ftp, Field(discriminator="kind")] = S3()
    either: Ftp | dict[str, int] = {}
    broker: Broker = Broker()
    reader: str = Field("", validation_alias=AliasChoices("reader", "server"))
    writer: str = Field("", validation_alias=AliasChoices("writer", "server"))
    host: str = Field("", alias="smtp_host")


@pytest.mark.parametrize(
    ("base", "own", "expected"),
    [
        ({"broker": {"tls": True}, "other": 1}, {"broker": {"host": "a"}}, {"broker": {"tls": True, "host": "a"}}),
        ({"storage": {"kind": "s3", "port": 1}}, {"storage": {"kind": "ftp"}}, {"storage": {"kind": "ftp"}}),
        ({"storage": {"kind": "gcs", "port": 1}}, {"storage": {"kind": "ftp"}}, {"storage": {"kind": "ftp"}}),
        ({"storage": {"kind": "s3", "host": "a"}}, {"storage": {"port": 1}}, {"storage": {"kind": "s3", "port": 1}}),
        ({"either": {"host": "a"}}, {"either": {"eu": 1}}, {"either": {"eu": 1}}),
        ({"server": "a"}, {"reader": "b"}, {"server": "a", "reader": "b"}),
        ({"host": "a"}, {}, {"smtp_host": "a"}),
    ],
    ids=["extra", "other variant", "unknown variant", "same variant", "mapping", "shared alias", "attribute name"],
)
def test_readers_and_tools_merge_alike(base: Any, own: Any, expected: Any) -> None:
    stored = schema_with_bases(Binding("c", Settings, "json").shared_schema(), [Base("common", "json")])
    assert merge([declared_only(base, stored), own], stored) == expected
    assert load(Settings, base, own).model == Settings.model_validate(expected)


def test_replaced_variant_supplies_no_value() -> None:
    layers: Any = {"base": {"storage": {"kind": "s3", "port": 1}}, "own": {"storage": {"kind": "ftp"}}}
    assert sources(layers, Settings.model_json_schema()) == {("storage", "kind"): "own"}


def test_other_variant_inherits_only_required_shared_fields_and_warns() -> None:
    class Storage(BaseModel):
        timeout: int
        retries: int = 1

    class Bucket(Storage, S3):
        pass

    class Archive(Storage, Ftp):
        pass

    model = dict[str, Annotated[Bucket | Archive, Field(discriminator="kind")]]
    base = {"a": {"kind": "s3", "port": 9000, "timeout": 30, "retries": 5}}
    loaded = load(model, base, {"a": {"kind": "ftp"}})
    assert loaded.model == {"a": Archive(timeout=30)}
    assert [one.partition(": ")[0] for one in loaded.omissions] == ["a.timeout", "a.retries"]
    assert load(model, base, {"a": {"kind": "ftp", "timeout": 30, "retries": 5}}).omissions == ()


def test_other_variant_inherits_required_fields_that_are_nested_or_declared_differently() -> None:
    class Login(BaseModel):
        user: str
        realm: str

    class Bucket(S3):
        login: Login
        timeout: int = 5

    class Archive(Ftp):
        login: Login
        timeout: int

    base = {"a": {"kind": "s3", "timeout": 30, "login": {"user": "all", "realm": "eu"}}}
    loaded = load(dict[str, Bucket | Archive], base, {"a": {"kind": "ftp", "login": {"user": "shop"}}})
    assert loaded.model == {"a": Archive(timeout=30, login=Login(user="shop", realm="eu"))}
    assert [one.partition(": ")[0] for one in loaded.omissions] == ["a.login.realm", "a.timeout"]


def test_field_of_a_base_that_does_not_fit_the_type_of_the_extras_is_withheld() -> None:
    class Switches(BaseModel, extra="allow"):
        __pydantic_extra__: dict[str, bool]

    document = {"level": "DEBUG", "search": True}
    loaded = load(Switches, document, {})
    assert loaded.model.model_dump() == {"search": True}
    assert [one.partition(": ")[0] for one in loaded.omissions] == ["level"]
    assert isinstance(load(Switches, {}, document), Invalid)


def test_field_of_another_variant_is_ignored_only_in_a_base() -> None:
    untagged = {"storage": {"bucket": "a", "port": 1}}
    tagged = {"storage": {"kind": "ftp"}}
    assert load(Settings, untagged, tagged).model.storage == Ftp(port=1)
    assert "bucket: Extra inputs" in load(Settings, tagged, untagged).error.reason


def test_field_validator_and_discriminator_function_see_undeclared_fields_of_a_base() -> None:
    class Local(BaseModel):
        path: str = ""

    class Remote(Local):
        pass

    variants = Annotated[Local, Tag("local")] | Annotated[Remote, Tag("remote")]
    chosen = Annotated[variants, Discriminator(lambda data: data.get("type"))]
    parsed = Annotated[Local, BeforeValidator(lambda data: {"path": data["file"]})]
    assert load(dict[str, chosen], {"a": {"type": "remote"}}, {}).model == {"a": Remote()}
    assert load(dict[str, parsed], {"a": {"file": "b"}}, {}).model == {"a": Local(path="b")}


def test_no_warning_quotes_a_field_for_another_model() -> None:
    class Parsed(BaseModel):
        @model_validator(mode="before")
        @classmethod
        def parse(cls, data: Any) -> Any:
            return data

    assert load(Parsed, "pin: 0123", {}, format="yaml").notes[0].warnings == []


class Postgres(BaseModel):
    kind: Literal["postgres"] = "postgres"
    tls: Literal["off", "verify"] = "off"
    host: str = "localhost"


class MySql(BaseModel):
    kind: Literal["mysql"] = "mysql"
    tls: Literal["off", "required"] = "off"
    host: str = "localhost"


TAGGED_DATABASE = Annotated[Postgres | MySql, Field(discriminator="kind")]


@pytest.mark.parametrize("union", [TAGGED_DATABASE, Postgres | MySql], ids=["discriminated", "plain"])
@pytest.mark.parametrize(
    ("base", "own"),
    [({"kind": "postgres", "tls": "typo"}, {"kind": "postgres"}), ({"kind": "typo"}, {"host": "a"})],
    ids=["option", "tag"],
)
def test_misspelled_literal_in_a_base_is_rejected_and_not_replaced_by_defaults(union: Any, base: Any, own: Any) -> None:
    assert isinstance(load(dict[str, union], {"db": base}, {"db": own}), Invalid)


def test_only_the_discriminator_chooses_the_variant() -> None:
    base = {"db": {"tls": "required", "host": "main"}}
    own = {"db": {"kind": "postgres", "tls": "verify"}}
    assert load(dict[str, TAGGED_DATABASE], base, own).model == {"db": Postgres(tls="verify", host="main")}


class Dashed(BaseModel, extra="forbid"):
    pool_size: int = 1

    @model_validator(mode="before")
    @classmethod
    def normalize(cls, data: Any) -> Any:
        return {name.lower().replace("-", "_"): value for name, value in data.items()}


def test_field_for_another_model_is_ignored_after_a_validator_has_normalized_its_name() -> None:
    assert load(Dashed, {"pool-size": 2, "SMTP-host": "a"}, {}).model.pool_size == 2


def test_forbidden_empty_group_of_the_own_document_is_rejected() -> None:
    assert isinstance(load(Dashed, {}, {"typo": {}}), Invalid)


def test_warning_does_not_quote_an_extra_field_of_a_base() -> None:
    warnings = load(Broker, "pin: 0123\nmail: {pin: 0123}", {}, format="yaml").notes[0].warnings
    assert [one.partition(": ")[0] for one in warnings] == ["pin", "mail.pin"]
    assert not any("123" in one for one in warnings)
    assert load(Broker, "pin: '0123'", {}, format="yaml").notes[0].warnings == []


class Legacy(BaseModel):
    host: str = Field("localhost", validation_alias="hostName")
    port: int = 1

    @model_validator(mode="before")
    @classmethod
    def migrate(cls, data: Any) -> Any:
        data = {name: value.strip() for name, value in data.items()}
        if "server" in data:
            data["hostName"] = data.pop("server")
        return data


@pytest.mark.parametrize("extra", ["ignore", "allow", "forbid"])
def test_field_of_a_base_on_which_a_validator_fails_is_withheld(extra: Any) -> None:
    class Model(Legacy, extra=extra):
        pass

    base = {"pin": 1234, "server": " a "}
    loaded = load(Model, base, {"port": "2"})
    assert loaded.model.model_dump() == {"host": "a", "port": 2}
    (warning,) = loaded.omissions
    assert warning.startswith("pin: ")
    assert "1234" not in warning
    assert load(Model, base, {"port": "many"}).error.reason.startswith("port: ")
    assert isinstance(load(Model, {}, base), Invalid)
    assert load(Model, base | {"pin": "1234"}, {}).omissions == ()


@pytest.mark.parametrize("host", ["own", "localhost"])
def test_legacy_name_in_a_base_does_not_override_the_own_document(host: str) -> None:
    loaded = load(Legacy, {"server": "a", "other": "b"}, {"hostName": host})
    assert loaded.model.host == host
    assert [one.partition(": ")[0] for one in loaded.omissions] == ["server"]
    assert load(Dashed, {"pool-size": 2}, {"pool_size": 3}).omissions == ()


class Memory(BaseModel, extra="forbid"):
    kind: Literal["memory"] = "memory"


CACHE = dict[str, Annotated[Memory | S3 | Ftp, Field(discriminator="kind")]]


@pytest.mark.parametrize(
    ("layers", "expected"),
    [
        ([{}], Memory()),
        ([{"kind": "ftp"}], Ftp(host="a")),
        ([{"kind": "ftp", "host": "b"}], Ftp(host="b")),
        ([{"kind": "s3", "port": 1}, {"kind": "ftp"}], Ftp(host="a")),
    ],
    ids=["unused", "inherited", "overridden", "third variant between"],
)
def test_variant_gets_the_fields_of_a_base_whose_own_variant_lacks_them(layers: list[Any], expected: Any) -> None:
    loaded = load(CACHE, *({"cache": layer} for layer in ({"kind": "memory", "host": "a"}, *layers)))
    assert (loaded.model, loaded.omissions) == ({"cache": expected}, ())


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("own", "expected"), [({"kind": "ftp"}, {"kind": "ftp", "host": "a"}), ({}, {"kind": "memory"})]
)
async def test_merged_view_has_the_fields_of_the_chosen_variant(kv: Client, own: Any, expected: Any) -> None:
    await kv.put("c@schema", schema_with_bases(Binding("c", CACHE, "json").shared_schema(), [Base("common", "json")]))
    await kv.put("common", {"cache": {"kind": "memory", "host": "a"}})
    await kv.put("c", {"cache": own})
    assert (await merged_view(ConfigStore(kv, "c"))).document == {"cache": expected}


def test_extra_field_of_a_base_costs_no_further_validation(monkeypatch: pytest.MonkeyPatch) -> None:
    validated = []
    validate = Binding._validate
    monkeypatch.setattr(Binding, "_validate", lambda self, plain: validated.append(plain) or validate(self, plain))
    assert load(Broker, {"tls": True}, {"host": "a"}).model == Broker(host="a", tls=True)
    assert len(validated) == 1
