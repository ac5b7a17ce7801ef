"""Configurations as people save, name and publish them."""

from __future__ import annotations

import re
from pathlib import Path

import pydantic
import pytest

from recipes import Client, ConfigInvalidError, ConfigStore, HotConfig
from recipes.config.documents.document import read_document
from tests.recipes.tools.ctl.admin.test_admin import SECONDS, Kvctl, kvctl

__all__ = ["kvctl"]

pytestmark = pytest.mark.asyncio


class Settings(pydantic.BaseModel):
    pool_size: int = 4
    name: str = "app"


DOCUMENTS = {
    "c.YAML": "pool_size: 7\nname: Café\n",
    "c.Yml": "pool_size: 7\nname: Café\n",
    "c.TOML": 'pool_size = 7\nname = "Café"\n',
    "c.JSON": '{"pool_size": 7, "name": "Café"}\n',
}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("key", DOCUMENTS)
async def test_config_file_in_any_unicode_encoding_is_published_and_read(
    kv: Client, kvctl: Kvctl, tmp_path: Path, key: str, encoding: str
) -> None:
    path = tmp_path / key
    path.write_bytes(DOCUMENTS[key].encode(encoding))
    await kvctl("config", "publish", key, str(path))
    stored = await kv.get(key)
    assert stored is not None
    assert stored.value == DOCUMENTS[key].encode()  # plain UTF-8: other programs read the key too
    async with HotConfig(kv, key, model=Settings) as config:
        assert config.current == Settings(pool_size=7, name="Café")
        # What somebody puts with another tool, as the file is.
        await kv.put(key, DOCUMENTS[key].replace("7", "8").encode(encoding))
        await config.wait_for(lambda settings: settings.pool_size == 8, timeout=SECONDS)
        newest = await config.store.current()
        assert newest is not None
        assert newest.document == DOCUMENTS[key].replace("7", "8")


async def test_byte_order_mark_is_stripped_from_a_config_document(kv: Client) -> None:
    store = ConfigStore(kv, "c")
    assert not (await store.check('\ufeff{"pool_size": 7}')).problems
    await store.publish('\ufeff{"pool_size": 7}')
    await store.stage('\ufeff{"pool_size": 8}', percent=50)
    async with HotConfig(kv, "c", model=Settings) as config:
        assert config.current.pool_size in (7, 8)
    staged = await store.staged()
    assert staged is not None
    assert staged.document == '{"pool_size": 8}'


@pytest.mark.parametrize("key", ["c.yaml", "c.toml"])
@pytest.mark.parametrize("document", ["", "# nothing yet\n"])
async def test_empty_config_document_uses_the_field_defaults(
    kv: Client, kvctl: Kvctl, key: str, document: str, caplog: pytest.LogCaptureFixture
) -> None:
    await kvctl("config", "publish", key, stdin=document)
    async with HotConfig(kv, key, model=Settings) as config:
        assert config.current == Settings()
    # A file without a character is mostly what a failed command left.
    assert ("the document is empty, so every field has its default" in caplog.text) is (document == "")


async def test_empty_json_config_is_rejected_with_advice(kv: Client, kvctl: Kvctl) -> None:
    assert "the document is empty: use {} for JSON without fields" in await kvctl("config", "publish", "c", code=1)
    await kv.put("c", "")
    with pytest.raises(ConfigInvalidError, match=r"the document is empty: use {} for JSON without fields"):
        await HotConfig(kv, "c", model=Settings).open()


async def test_config_in_a_legacy_encoding_is_rejected_with_advice_to_use_utf8(
    kv: Client, kvctl: Kvctl, tmp_path: Path
) -> None:
    path = tmp_path / "c.yaml"
    path.write_bytes("pool_size: 7\nname: Café\n".encode("cp1252"))
    told = await kvctl("config", "publish", "c.yaml", str(path), code=1)
    assert f"{path}: line 2 is not UTF-8 (byte 0xe9)" in told
    assert "save it as UTF-8" in told
    await kv.put("c.yaml", path.read_bytes())
    with pytest.raises(ConfigInvalidError, match="line 2 is not UTF-8"):
        await HotConfig(kv, "c.yaml", model=Settings).open()


async def test_config_publish_rejects_a_file_extension_that_differs_from_the_key_format(
    kv: Client, kvctl: Kvctl, tmp_path: Path
) -> None:
    path = tmp_path / "app.YAML"
    path.write_text("pool_size: 7\n")
    told = await kvctl("config", "publish", "config/app", str(path), code=1)
    assert "Programs read config/app as JSON" in told
    assert "publish it as config/app.yaml" in told
    assert await kv.get("config/app") is None
    await kvctl("config", "publish", "config/app", str(path), "--format", "yaml")


@pytest.mark.parametrize("start", ["", "---\n", "# Don't ask\r\n\r\n", "db:\n  host: main\n"])
async def test_yaml_under_a_key_without_an_extension_is_named(kv: Client, kvctl: Kvctl, start: str) -> None:
    document = f"{start}pool_size: 7\n"
    advice = "looks like YAML, .* a key without an extension: convert it to JSON, or use a key that ends in .yaml"
    assert re.search(advice, await kvctl("config", "publish", "c", stdin=document, code=1))
    await kv.put("c", document)
    with pytest.raises(ConfigInvalidError, match=advice):
        await HotConfig(kv, "c", model=Settings).open()

    for key, corrected in (("c", '{"pool_size": 7}'), ("c.yaml", document)):
        await kvctl("config", "publish", key, stdin=corrected)
        async with HotConfig(kv, key, model=Settings) as config:
            assert config.current.pool_size == 7


@pytest.mark.parametrize("document", ["{pool_size: 7}", '"pool_size": 7', "# note: x\n{}", "-x", "redis://cache"])
async def test_other_invalid_json_is_not_called_yaml(document: str) -> None:
    with pytest.raises(ValueError, match=r"line \d") as caught:
        read_document(document, "json")
    assert "YAML" not in str(caught.value)


async def test_config_publish_error_names_curly_quotes(kvctl: Kvctl) -> None:
    told = await kvctl("config", "publish", "c", stdin="{\n\u201cpool_size\u201d: 7}", code=1)
    assert "line 2 has a curly quotation mark" in told


async def test_kvctl_prints_a_yaml_config_as_shell_exports_with_scalars_as_written(kv: Client, kvctl: Kvctl) -> None:
    await kv.put("c.yaml", "a: no\nb: 1.10\nc: {d: 010, e: [1, 0.50]}\nf: True\ng: 2026-03-01T10:00:00Z\nh: null\n")
    assert (await kvctl("env", "c.yaml")).replace("export ", "").splitlines() == [
        "a=no",
        "b=1.10",
        "c_d=010",
        "c_e='[1, 0.5]'",
        "f=true",
        "g=2026-03-01T10:00:00Z",
    ]
