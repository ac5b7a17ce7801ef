"""The file of ``--config-file``, as the texts that flags would have.

Its scalars remember how they were written: only the setting knows whether ``0123`` or ``no`` is text.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from decimal import Decimal

import yaml

from kvserver.config.flag_parsing import IGNORED, parse_bool, parse_duration, parse_unsigned
from kvserver.config.options import FLAGS
from kvserver.errors import ConfigError
from kvserver.system.bounded_input import read_file
from kvserver.system.textfile import decode_text, typographic_hint

_SECTIONS = {"client-transport-security": "", "peer-transport-security": "peer-"}
_NAMES = {
    "allowed-cn": "client-cert-allowed-cn",
    "allowed-hostname": "client-cert-allowed-hostname",
    "peer-allowed-cn": "peer-cert-allowed-cn",
    "peer-allowed-hostname": "peer-cert-allowed-hostname",
    "skip-client-san-verification": "",  # what it turns off does not exist on the client port
}
"""Settings in these sections that are named otherwise than their flags."""

_NUMBER = re.compile(r"\+?\d{1,30}(\.\d*)?([eE][-+]?\d{1,2})?")
"""Numbers for etcd, of which YAML 1.1 takes some for text: ``8e9``."""


@dataclass(frozen=True, slots=True)
class Scalar:
    """What YAML takes for a number or a boolean; ``str()`` of it is the text."""

    text: str
    value: bool | int | float

    def __str__(self) -> str:
        return self.text

    @property
    def normalized(self) -> str:
        """The value as a flag has it: ``83`` for ``0123``, ``false`` for ``no``."""
        return str(self.value).lower()


class _Loader(yaml.SafeLoader):
    """Has the constructors below, which other users of the library must not get."""


def _scalar(loader: _Loader, node: yaml.ScalarNode) -> Scalar | str:
    try:
        return Scalar(node.value, yaml.SafeLoader.yaml_constructors[node.tag](loader, node))
    except (KeyError, ValueError):  # it only looks like one, as 0x_ does
        return str(node.value)


for _kind in ("bool", "int", "float"):
    _Loader.add_constructor(f"tag:yaml.org,2002:{_kind}", _scalar)
for _kind in ("timestamp", "value"):
    _Loader.add_constructor(f"tag:yaml.org,2002:{_kind}", lambda loader, node: node.value)


def settings(path: str) -> Iterator[tuple[str, str, object]]:
    """Yield each setting of a file: the name of its flag, where it stands, and its value.

    Raises:
        ConfigError: the file cannot be read, or is no mapping in YAML.
    """
    try:
        text = decode_text(read_file(path))
    except OSError as error:
        raise ConfigError(f"--config-file: open {path}: {(error.strerror or str(error)).lower()}") from error
    except ValueError as error:
        raise ConfigError(f"--config-file: {path}: {error}") from error
    try:
        document = yaml.load(text, _Loader)
    except yaml.YAMLError as error:
        raise ConfigError(
            f"--config-file: {path} is not YAML: {' '.join(str(error).split())}{typographic_hint(text)}"
        ) from error
    if document is None:
        return
    if not isinstance(document, dict):
        raise ConfigError(f"--config-file: {path} must hold a mapping of flag names to values")
    for key, value in document.items():
        if key in _SECTIONS and isinstance(value, dict):
            for inner, inner_value in value.items():
                name = _SECTIONS[key] + str(inner)
                if name := _NAMES.get(name, name):
                    yield name, f"{path}: {key}.{inner}", inner_value
        else:
            yield str(key), f"{path}: {key}", value


def text_of(name: str, where: str, value: object) -> str:
    """Return a value of :func:`settings` as it would stand on the command line.

    Raises:
        ConfigError: it is neither a scalar nor a list.
    """
    if isinstance(value, list):
        return ",".join(map(str, value))
    if not isinstance(value, str | Scalar):
        if name in IGNORED:
            return "..."
        raise ConfigError(f"{where}: expected a single value, found {type(value).__name__}")
    parse = FLAGS[name][1].parse if name in FLAGS else None
    if parse not in (parse_bool, parse_unsigned, parse_duration) and name != "auto-compaction-retention":
        return str(value)
    text = value.normalized if isinstance(value, Scalar) else value
    if not _NUMBER.fullmatch(text) or (whole := int(Decimal(text))) != Decimal(text):
        return text
    if parse is parse_duration:
        # Go reads a bare number as nanoseconds; who writes 5.0 or "5" means none, and is told to add a unit.
        is_bare = "e" in text.lower() or (isinstance(value, Scalar) and isinstance(value.value, int))
        return f"{whole}ns" if is_bare else text
    return str(whole)
