"""Documents in the encodings that editors and shells write."""

from __future__ import annotations

import codecs
from pathlib import Path

import pytest

from kvserver.config import Config
from kvserver.errors import ConfigError
from kvserver.system.textfile import BOM, decode_text, encode_like

TEXT = "name: Café Zürich ☂\nsize: 3\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-be"])
def test_decode_text_reads_every_unicode_encoding(encoding: str) -> None:
    assert decode_text(TEXT.encode(encoding)) == TEXT


def test_decode_text_reads_utf_16_with_a_big_endian_bom() -> None:
    assert decode_text(codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be")) == TEXT


@pytest.mark.parametrize("data", [b"", b"\xef\xbb\xbf", b"\xff\xfe"])
def test_decode_text_returns_an_empty_string_for_an_empty_document(data: bytes) -> None:
    assert decode_text(data) == ""


def test_decode_text_does_not_take_a_single_byte_for_utf_16() -> None:
    assert decode_text(b"3") == "3"


def test_decode_text_keeps_line_endings() -> None:
    assert decode_text(b"a\rb") == "a\rb"
    assert decode_text(b"a = 1\r\nb = 2\r\n") == "a = 1\r\nb = 2\r\n"


@pytest.mark.parametrize(
    "data",
    ["a\nCafé".encode("cp1252"), "a\n商店".encode("gbk"), codecs.BOM_UTF8 + b"a\n\xe9", "a\nb".encode("utf-16")[:-1]],
)
def test_decode_text_rejects_other_encodings_with_the_line_and_a_fix(data: bytes) -> None:
    with pytest.raises(ValueError, match=r"line 2 is not UTF-.*: save the text as UTF-8"):
        decode_text(data)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_encode_like_keeps_the_byte_order_mark_and_its_encoding(encoding: str) -> None:
    assert encode_like(TEXT, (BOM + "a: 1").encode(encoding)) == (BOM + TEXT).encode(encoding)


@pytest.mark.parametrize("original", [b"", b"a: 1", "a: 1".encode("utf-16-le")])
def test_encode_like_uses_utf_8_if_the_original_has_no_byte_order_mark(original: bytes) -> None:
    assert encode_like(TEXT, original) == TEXT.encode()


NODE = "name: first\nsnapshot-count: 5000\n"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be"])
def test_config_file_is_read_in_every_unicode_encoding(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "node.YAML"
    path.write_bytes(NODE.encode(encoding))
    config = Config.load(["--config-file", str(path)], {})
    assert (config.name, config.snapshot_count) == ("first", 5000)


def test_empty_configuration_file_uses_defaults_with_a_warning(tmp_path: Path) -> None:
    path = tmp_path / "node.yaml"
    for content in (b"", b"\xef\xbb\xbf", b"# nothing yet\n"):
        path.write_bytes(content)
        config = Config.load(["--config-file", str(path)], {})
        assert config.name == "default"
        assert "node.yaml sets nothing, so all settings have their defaults" in config.notices[1]


def test_config_file_with_a_legacy_code_page_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "node.yaml"
    path.write_bytes("name: Café".encode("cp1252"))
    with pytest.raises(ConfigError, match=r"--config-file: .*node.yaml: line 1 is not UTF-8"):
        Config.load(["--config-file", str(path)], {})
