"""The samples of the pages on configurations and their documents do what the text says."""

from __future__ import annotations

import hmac
import io
import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel, SecretStr, create_model
from pydantic_settings import BaseSettings, SettingsConfigDict

from recipes.ctl.cli import main
from recipes.sync import Client, HotConfig
from recipes.testing import EmbeddedNode
from tests.docs.guides.reader import sections, text_of
from tests.support.waiting import until
from tests.tools.pages import CODE, REFERENCE

pytestmark = pytest.mark.slow

SECTIONS = {name.partition("#")[2]: text for name, text in sections(REFERENCE / "config-documents.md").items()}
SECONDS = 60


def sample(section: str) -> str:
    [(_, code)] = CODE.findall(SECTIONS[section])
    return str(code)


@pytest.fixture
def endpoint() -> Iterator[str]:
    with EmbeddedNode() as node:
        yield node.endpoint


@pytest.fixture
def kv(endpoint: str) -> Iterator[Client]:
    with Client(endpoint, timeout=SECONDS) as client:
        yield client


@pytest.fixture
def models() -> dict[str, Any]:
    names = {"BaseModel": BaseModel, "__name__": "shop"}
    exec(compile(sample(""), "shop.py", "exec", dont_inherit=True), names)
    return names


def run(line: str, endpoint: str) -> tuple[int, str]:
    """Return the exit code and the standard error of a ``kvctl`` command."""
    _kvctl, *arguments = shlex.split(line, comments=True)
    command = ["--endpoints", endpoint, f"--command-timeout={SECONDS}s", *arguments]
    errors = io.BytesIO()
    code = main(command, io.BytesIO(), io.BytesIO(), errors, {})
    return code, errors.getvalue().decode()


@pytest.mark.parametrize(("section", "key"), [("formats", "config/shop"), ("yaml-values", "config/shop.yml")])
def test_sample_document_sets_two_fields(kv: Client, models: dict[str, Any], section: str, key: str) -> None:
    kv.put(key, sample(section))
    with HotConfig(kv, key, model=models["Settings"]) as settings:
        assert settings.current.model_dump(exclude_defaults=True) == {"country": "no", "db": {"host": "main"}}


def test_set_stores_valid_values_and_refuses_the_others(kv: Client, endpoint: str, models: dict[str, Any]) -> None:
    kv.put("config/shop", "{}")
    with HotConfig(kv, "config/shop", model=models["Settings"]):
        until(lambda: kv.get("config/shop@schema"))
    assert run(sample("how-kvctl-config-set-parses-values"), endpoint)[0] == 0
    for line in sample("what-kvctl-checks-before-it-writes").splitlines():
        assert run(line, endpoint)[0] == 1, line
    stored = kv.get("config/shop")
    assert stored is not None
    assert stored.json() == {"country": "no", "db": {"port": 6432}, "replicas": [{"host": "spare"}]}


def test_update_stores_the_documents_in_the_comments(kv: Client, models: dict[str, Any]) -> None:
    code = sample("what-update-and-publish-store")
    before, after, added = re.findall(r"(?m)^# .*? (?:is|has) (.*)\.$", code)
    kv.put("config/shop", before)
    with HotConfig(kv, "config/shop", model=models["Settings"]) as settings:
        exec(code, models | {"settings": settings})
    stored = kv.get("config/shop")
    assert stored is not None
    assert stored.json() == json.loads(after) | json.loads(f"{{{added}}}")


def test_secret_that_a_property_expands_is_never_stored(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MAIL_KEY", "s3cret")
    names: dict[str, Any] = {"BaseModel": BaseModel, "os": os, "__name__": "shop"}
    exec(compile(sample("placeholders-for-secrets"), "shop.py", "exec", dont_inherit=True), names)
    provider = names["Provider"]
    model: Any = create_model("Settings", mail=(provider, provider()), spare=(provider, provider()))
    with HotConfig(kv, "config/shop", model=model, default=model()) as settings:
        settings.update(mail=provider(key="$MAIL_KEY"))
        current = settings.wait_for(lambda now: now.mail.expanded_key == "s3cret", timeout=SECONDS)
        settings.update(spare=current.mail.model_dump())
        settings.store.publish(current)
        settings.publish(current.model_copy(update={"spare": current.mail}))
        documents = [version.document for version in settings.store.history()]
    assert [document.count("$MAIL_KEY") for document in documents] == [2, 1, 2, 1]
    assert "s3cret" not in str(documents)


def test_base_is_merged_and_an_overridden_edit_warns(kv: Client, endpoint: str, models: dict[str, Any]) -> None:
    base, own, merged = re.findall(r"`(\{.*\})` \|", SECTIONS["how-bases-are-merged"])
    kv.put("config/common", base)
    kv.put("config/shop", own)
    with HotConfig(kv, "config/shop", model=models["Settings"], base="config/common") as settings:
        assert settings.current.model_dump(exclude_unset=True) == json.loads(merged)
        until(lambda: kv.get("config/shop@schema") and kv.get("config/common@schema"))
        code, errors = run(sample("warnings-about-other-layers"), endpoint)
    assert code == 0
    assert re.search("warning: .*config/shop", errors)


@pytest.mark.parametrize("kind", [str, SecretStr])
def test_url_password_that_is_not_percent_encoded_needs_a_secret_field(
    kv: Client, endpoint: str, kind: type[object]
) -> None:
    (password,) = re.findall(r"not percent-encoded, such as `(.*?)`", text_of("config#secrets"))
    kv.put("config/shop", {"url": f"postgres://app:{password}@db/shop"})
    with HotConfig(kv, "config/shop", model=create_model("Settings", url=(kind, ...))):
        until(lambda: kv.get("config/shop@schema"))
    output = io.BytesIO()
    assert main(["--endpoints", endpoint, "config", "get", "config/shop"], io.BytesIO(), output, output, {}) == 0
    assert (password in output.getvalue().decode()) is (kind is str)


EDITOR = """
import sys
from pydantic import BaseModel
from recipes.sync import Service

class Settings(BaseModel):
    hosts: list[str] = []

    def __copy__(self):
        # The function gets a copy. So each round's first attempt stops after reading, until the test lets it continue.
        if first_attempts:
            print(first_attempts.pop(), flush=True)
            input()
        return super().__copy__()

first_attempts = []
endpoint, name, rounds = sys.argv[1:]
svc = Service("shop", endpoints=endpoint)
settings = svc.config("config/shop", Settings, default=Settings())
with svc:
    for number in range(int(rounds)):
        first_attempts = ["read"]
        host = f"{{name}}{{number}}"
        {sample}
"""


@pytest.mark.processes
def test_three_processes_that_edit_the_same_list_lose_no_edit(kv: Client, endpoint: str) -> None:
    [(_, code)] = CODE.findall(text_of("config#settings-that-several-processes-edit"))
    rounds = 10
    command = [sys.executable, "-c", EDITOR.format(sample=code), endpoint]
    with ExitStack() as stack:
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        editors = [stack.enter_context(subprocess.Popen([*command, name, str(rounds)], **pipes)) for name in "abc"]
        for _ in range(rounds):
            assert [editor.stdout.readline() for editor in editors] == ["read\n"] * 3
            # Each editor continues only after the previous one has published, so its copy is out of date.
            for editor in editors:
                before = kv.get("config/shop")
                print(file=editor.stdin, flush=True)
                until(lambda before=before: kv.get("config/shop") != before)
        assert [editor.wait(SECONDS) for editor in editors] == [0, 0, 0]
    stored = kv.get("config/shop")
    assert stored is not None
    assert stored.json() == {"hosts": [f"{name}{number}" for number in range(rounds) for name in "abc"]}


def test_no_call_fails_during_the_rotation_with_an_overlap(
    endpoint: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recipes.config.reading.rotation.POLL_SECONDS", 0.05)
    text = sections(REFERENCE / "config.md")["config#rotate-a-secret"]
    [(_, code)] = CODE.findall(text)
    names = {
        "BaseSettings": BaseSettings,
        "SettingsConfigDict": SettingsConfigDict,
        "SecretStr": SecretStr,
        "hmac": hmac,
    }
    exec(compile(code.replace('"/run/secrets"', repr(str(tmp_path))), "sample", "exec", dont_inherit=True), names)
    steps = re.findall(r"\| `(\[.*\])` \| `(\w+)` \|", text)

    class CallerSettings(BaseSettings, secrets_dir=tmp_path):
        api_key: SecretStr

    def write(accepted: str, key: str) -> None:
        (tmp_path / "accepted_keys").write_text(accepted)
        (tmp_path / "api_key").write_text(key)

    def calls_until_arrived(accepted: str, key: str) -> bool:
        sent = caller.current.api_key.get_secret_value()
        assert server.current.accepts(sent)
        return sent == key and server.current.accepted_keys == [SecretStr(one) for one in json.loads(accepted)]

    write(*steps[0])
    with (
        Client(endpoint) as client,
        HotConfig(client, "server", model=names["ServerSettings"], default=names["ServerSettings"]()) as server,
        HotConfig(client, "caller", model=CallerSettings, default=CallerSettings()) as caller,
    ):
        for step in steps[1:]:
            write(*step)
            until(lambda step=step: calls_until_arrived(*step))
        assert not server.current.accepts("old")
