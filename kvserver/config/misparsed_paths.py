"""Handle misparsed paths without losing the data that a member already stored there.

A member with ``data-dir: 0123`` in its YAML file may have data in ``83``, which is that text read as an octal number.
``docker --env-file`` keeps the quotes in ``ETCD_DATA_DIR="/data"``, giving a path under a directory named ``"``.
Neither can happen to a new member. A member that already has files at the misparsed path keeps using that path, because
it would find no data at the intended one.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from kvserver.config.flag_parsing import Given
from kvserver.config.options import FLAGS
from kvserver.errors import ConfigError

_QUOTES = ('"', "'")
_FOLDERS = ("data-dir", "wal-dir", "backup-dir")
"""Directories that the node creates. Any other wrong path simply fails as not found."""


def with_places_in_use(given: Given, formerly: Mapping[str, str], notices: list[str]) -> Given:
    """Return the flags' values. If the member already has files at a path's misparsed form, use that form.

    Args:
        given: The values as written.
        formerly: The values that YAML's implicit types would change, in their changed form.
        notices: Collects warnings for the operator.

    Raises:
        ConfigError: The path of a directory that is not in use yet is wrapped in quotes.
    """
    found = dict(given)
    for name, (text, where) in given.items():
        if name not in FLAGS or FLAGS[name][1].refusal:
            continue
        others = [formerly[name]] if name in formerly else []
        quoted = [f"{quote}{text}{quote}" for quote in _QUOTES]
        # Consider the quoted variants only if one of them is in use and the intended path is not. Test the variants
        # first, so that the intended path is rarely accessed. That path may be on a backup volume, where an access can
        # hang.
        if any(_in_use(given, name, other) for other in quoted) and not _in_use(given, name, text):
            others += quoted
        if used := next((other for other in others if _in_use(given, name, other)), None):
            found[name] = (used, where)
            notices.append(
                f"{where} is {text}, but was read as {used} before: continuing with the files in "
                f"{Path(_place(given, name, used)).absolute()}. Stop the member and move them to "
                f"{_place(given, name, text)}"
            )
        elif name in formerly and name in ("name", "initial-cluster-token"):
            notices.append(
                f"{where} is {text}, which YAML can also read as {formerly[name]}: put it in quotation marks"
            )
        elif is_quoted(text):
            said = f"{where} is {text}: the quotation marks are part of the value, as docker --env-file passes them"
            if _in_use(given, name, text):
                place = Path(_place(given, name, text)).absolute()
                said += f"; continuing with the files in {place}. Stop the member, move them and remove the quotes"
            elif name in _FOLDERS:
                raise ConfigError(f"{said}, and would be part of the folder's name; remove them")
            notices.append(said)
    return found


def is_quoted(text: str) -> bool:
    """Return whether a value is wrapped in quotation marks."""
    return len(text) > 1 and text[0] == text[-1] and text[0] in _QUOTES


def _place(given: Given, name: str, text: str) -> str:
    """Return the path implied by a setting with this value, or "" if there is none."""
    if name == "name":
        return "" if given.get("data-dir", ("", ""))[0] else f"{text}.etcd"
    return text if name.endswith(("-dir", "-file")) else ""


def _in_use(given: Given, name: str, text: str) -> bool:
    place = _place(given, name, text)
    if not place:
        return False
    try:
        if name in ("name", "data-dir"):
            return Path(place, "member").is_dir()
        return Path(place).is_file() or any(Path(place).glob("*"))
    except OSError:
        # An inaccessible path cannot be in use. If the node needs the path, opening it reports the error later.
        return False
