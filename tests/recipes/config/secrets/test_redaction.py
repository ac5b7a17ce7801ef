"""Rendering documents and messages without their secrets."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Annotated

import pydantic
import pytest
from pydantic import AliasChoices, AliasPath, BaseModel, Field, SecretStr

from kvserver.proto.kv_pb2 import KeyValue
from recipes.config.documents.document import DocumentFormat, read_document, write_document
from recipes.config.model.binding import Binding
from recipes.config.reading.loader import Loader
from recipes.config.secrets.redaction import NOT_SHOWN, Redactor
from recipes.ctl.inventory.secret_mask import SecretMask
from recipes.errors import ConfigInvalidError

SECRET = "hunt3r2"


class Database(BaseModel):
    host: str = "db"
    password: SecretStr = SecretStr("")


@dataclass
class Mail:
    login: Annotated[SecretStr | None, Field(validation_alias=AliasChoices("login", "smtp_auth"))] = None


class Settings(BaseModel):
    model_config = pydantic.ConfigDict(populate_by_name=True)

    url: str = ""
    password_length: int = 8
    db: Database = Database()
    replicas: list[Database] = []
    keys: list[SecretStr] = []
    tenants: dict[Annotated[str, Field(pattern="^t")], SecretStr] = {}
    signing: SecretStr | None = Field(None, alias="hmac")
    license: SecretStr | None = Field(None, validation_alias=AliasPath("vendor", "codes", 0))
    backup: Database | None = Field(None, validation_alias=AliasChoices("backup", "standby"))
    mail: Mail | None = None
    generic: pydantic.Secret[str] | None = None
    embedded: pydantic.Json[Database] | None = None
    pin: int = Field(0, json_schema_extra={"writeOnly": True})

    @pydantic.field_validator("keys")
    @classmethod
    def rejects_all(cls, keys: list[SecretStr]) -> list[SecretStr]:
        raise ValueError(f"{keys[0].get_secret_value()!r} is revoked")


class Node(BaseModel):
    tokens: dict[str, SecretStr] = {}
    children: list[Node] = []


def redactor_of(model: type = Settings) -> Redactor:
    return Redactor().with_schema(Binding("c", model, "json").shared_schema())


@pytest.mark.parametrize(
    "document",
    [
        "db: {password: %s}",
        "DB: {Password: %s}",
        "replicas: [{host: a}, {password: %s}]",
        "keys: [a, %s]",
        "keys: %s",
        "tenants: {t1: %s}",
        "hmac: %s",
        "signing: %s",
        "vendor: {codes: [%s]}",
        "standby: {password: %s}",
        "mail: {smtp_auth: %s}",
        "generic: %s",
        """embedded: '{"password": "%s"}'""",
        "base: &b {password: %s}\ndb: {<<: *b}",
        "base: &b {password: %s}\ndb: {<<: *b, password: other}",
        "a: &a {password: %s}\nb: &b {<<: *a}\ndb: {<<: [*b]}",
        "unused: &u {password: %s}",
        "db: {host: a}  # password: %s",
        "db: {password: %s}\ndb: {host: a}",
        "db: {password: %s}\nurl: postgres://app:%s@db",
        "db: {pasword: %s}",
        "password: %s",
        "db: [{password: %s}]",
        "db:\n  password:%s",
        "db: {password:%s}",
        "db: {password: [%s}",
        "DB_PASSWORD=%s\nDEBUG=1",
    ],
)
def test_redactor_hides_a_yaml_secret(document):
    assert SECRET not in redactor_of().render(document.replace("%s", SECRET), "yaml")


def test_redactor_hides_the_yaml_anchor_of_a_secret_but_not_an_unrelated_equal_value():
    shown = redactor_of().render("url: &p '8'\ndb: {password: *p}\npassword_length: 8", "yaml")
    assert read_document(shown, "yaml") == {"url": "<secret>", "db": {"password": "<secret>"}, "password_length": 8}


def test_redactor_leaves_non_secret_fields_visible():
    shown = redactor_of().render("base: &b {host: shared, port: 1, password: x}\ndb: {<<: *b}", "yaml")
    group = {"host": "shared", "port": 1, "password": "<secret>"}
    assert read_document(shown, "yaml") == {"base": group, "db": group}


@pytest.mark.parametrize(
    ("format", "document"),
    [("toml", '# %s\n[db]\npassword = "%s"'), ("toml", 'DB_PASSWORD="%s"'), ("json", '\ufeff{"keys": ["%s"]}')],
)
def test_redactor_hides_a_secret_in_formats_other_than_yaml(format, document):
    shown = redactor_of().render(document.replace("%s", SECRET), format)
    assert (SECRET in shown, "<secret>" in shown) == (False, True)


def test_redactor_shows_an_unparsable_document_only_if_no_field_is_secret():
    assert redactor_of().render("{", "json") == NOT_SHOWN
    assert Redactor().render("{", "json") == "{"


def test_redactor_hides_a_dict_of_secrets_in_a_recursive_model():
    document = json.dumps({"children": [{"children": [{"tokens": {"a": SECRET}}]}]})
    assert SECRET not in redactor_of(Node).render(document, "json")


def test_redactor_shows_that_a_secret_changed_without_revealing_it():
    shown = redactor_of().render('{"keys": ["a", "c"]}', "json", before='{"keys": ["a", "b"]}')
    assert json.loads(shown) == {"keys": ["<secret>", "<secret, changed>"]}


@pytest.mark.parametrize("value", ["*%s", "!%s", "!%s!x y", "!!%s", "'%s", "%s: x: y"])
def test_yaml_syntax_error_does_not_quote_the_secret(value):
    with pytest.raises(ValueError, match="not YAML at line") as raised:
        read_document(f"password: {value % SECRET}", "yaml")
    assert SECRET not in str(raised.value)


@pytest.mark.parametrize(("format", "raw"), [("json", rb'{"keys": ["a\\%s"]}'), ("yaml", b"keys: [%s]")])
def test_validation_error_does_not_quote_the_secret(format, raw):
    with pytest.raises(ConfigInvalidError) as raised:
        Binding("c", Settings, format).read({b"": raw % SECRET.encode()})
    assert str(raised.value) == "c is not a valid Settings: keys: Value error, '<secret>' is revoked"


def test_warnings_about_a_valid_document_do_not_quote_secrets():
    document = b"base: &b {password: 0777}\ndb: {<<: *b, password:%s}\npin: 01234" % SECRET.encode()
    loaded = Loader(Binding("c", Settings, "yaml"), (), None).load([{b"": document}])
    advice = "the secret is ambiguous in YAML: quote it, or write a plain number"
    assert (loaded.notes[0].warnings, loaded.notes[0].errors) == ([f"base.password: {advice}"], [f"pin: {advice}"])
    assert set(loaded.unknown_fields) == {"base", "db.password:<secret>"}


STORED = json.dumps({"db": {"password": "p"}, "replicas": [{"host": host, "password": host * 2} for host in "ab"]})


def test_unredacting_an_edited_config_restores_each_secret_to_its_own_list_item():
    edited = json.loads(redactor_of().render(STORED, "json"))
    edited["db"]["host"] = "new"
    del edited["replicas"][0]
    restored = json.loads(redactor_of().restore(json.dumps(edited), STORED, "json"))
    assert restored == {"db": {"password": "p", "host": "new"}, "replicas": [{"host": "b", "password": "bb"}]}


@pytest.mark.parametrize("edited", [{"hmac": "<secret>"}, {"replicas": [{"host": "c", "password": "<secret>"}]}])
def test_unredacting_an_edited_config_rejects_a_placeholder_that_matches_no_single_secret(edited):
    with pytest.raises(ValueError, match="unclear which secret"):
        redactor_of().restore(json.dumps(edited), STORED, "json")


@pytest.mark.parametrize("format", ["json", "yaml", "toml"])
@pytest.mark.parametrize(
    "url", ["postgres://app:{}@db/shop", "redis://:a@{}/b@db:6379", "postgres://db/shop?user=app&password={}"]
)
def test_url_password_is_redacted_without_a_schema_and_restored_after_an_edit(format: DocumentFormat, url: str) -> None:
    fields = {"dsn": url.format("s3cret"), "home": "https://example.com:8443/@ann", "note": "old"}
    stored = write_document(dict(fields), format)
    redactor = Redactor()
    shown = redactor.render(stored, format)
    assert ("s3cret" in shown, "db" in shown, fields["home"] in shown) == (False, True, True)
    assert "<secret, changed>" in redactor.render(stored.replace("s3cret", "other"), format, stored)
    assert "s3cret" not in redactor.scrub([f"dsn: cannot use {fields['dsn']}"], stored, format)[0]
    restored = redactor.restore(shown.replace("old", "new"), stored, format)
    assert read_document(restored, format) == fields | {"note": "new"}
    with pytest.raises(ValueError, match="enter the value"):
        redactor.restore(shown.replace("db", "elsewhere"), stored, format)
    mask = SecretMask()
    mask.learn([KeyValue(key=f"c.{format}@schema".encode(), value=b"{}")])
    assert b"s3cret" not in mask.render(f"c.{format}".encode(), stored.encode())
    assert b"s3cret" not in mask.render(f"c.{format}/dsn".encode(), fields["dsn"].encode())


ALIASED = "pin: &p 1234\nspare: *p\nother: *p\n"


@pytest.mark.parametrize(
    ("document", "format", "detached"),
    [
        ("pin: 5\nspare: 1234\nother: 1234", "yaml", [("other",), ("spare",)]),
        ("pin: &p 5\nspare: 1234\nother: *p", "yaml", [("spare",)]),
        ("pin: 5", "yaml", []),
        ("pin: [", "yaml", []),
        ('{"pin": 5, "spare": 1234}', "json", []),
    ],
)
def test_former_alias_of_a_secret_is_detached_while_its_field_exists(
    document: str, format: DocumentFormat, detached: list[tuple[str, ...]]
) -> None:
    assert Redactor().with_paths([("pin",)]).detached(ALIASED, document, format) == detached


def test_secret_that_is_no_longer_a_top_level_key_does_not_hide_the_whole_document() -> None:
    shown = Redactor().with_paths([("pin",)]).render("pin: 5\nhost: db", "yaml", before="pin: &p abcd\n*p : 1")
    assert read_document(shown, "yaml")["host"] == "db"


def test_former_alias_is_hidden_in_the_comparison_with_the_version_that_had_it() -> None:
    assert "1234" not in Redactor().with_paths([("pin",)]).render("pin: 5\nspare: 1234", "yaml", before=ALIASED)


def test_short_secret_that_is_a_key_hides_only_the_mapping_with_that_key() -> None:
    shown = Redactor().with_paths([("pin",)]).render("pin: &p abc\ndb: {host: main, users: {*p : 1}}", "yaml")
    assert read_document(shown, "yaml")["db"] == {"host": "main", "users": "<secret>"}
