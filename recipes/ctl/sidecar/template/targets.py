"""Maps templates to destination files, from arguments or a TOML file."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

from kvserver.system.bounded_input import read_file
from kvserver.system.textfile import decode_text
from recipes.config.documents.document import read_document
from recipes.ctl.core.exit_codes import bad_args
from recipes.ctl.core.flags import FlagSet

_SETTINGS = {"source": str, "destination": str, "check": str, "reload": str, "mode": str, "allow-empty": bool}


@dataclass(frozen=True, slots=True)
class TargetFile:
    """A file to keep up to date.

    Attributes:
        source: The template.
        destination: The output file, with symbolic links resolved.
        check: The shell command that validates new content; empty for none.
        reload: The shell command that reloads the program; empty for none.
        mode: The file's permissions; None to keep the existing ones.
        allow_empty: Whether a list may become empty.
    """

    source: Path
    destination: Path
    check: str = ""
    reload: str = ""
    mode: int | None = None
    allow_empty: bool = False


def targets_of(words: Sequence[str], flags: FlagSet) -> list[TargetFile]:
    """Return the target files of a command line. Flags supply the defaults for each file.

    Raises:
        CommandError: An argument or the TOML file is invalid.
    """
    defaults: dict[str, object] = {name: flags.text(name) for name in ("check", "reload", "mode")}
    defaults["allow-empty"] = flags.on("allow-empty")
    targets = [_target(defaults | _pair(word), Path()) for word in words]
    if config := flags.text("config"):
        try:
            targets += [_target(defaults | table, Path(config).parent) for table in _tables(Path(config))]
        except OSError as error:
            raise bad_args(f"--config={config}: {error.strerror}") from None
        except ValueError as error:
            raise bad_args(f"--config={config}: {error}") from None
    if not targets:
        raise bad_args("template needs TEMPLATE:FILE, or --config with a [[template]] in it")
    taken = {target.source.resolve() for target in targets}
    for target in targets:
        if target.destination in taken:
            raise bad_args(f"{target.destination} is used twice: each template needs its own destination")
        taken.add(target.destination)
    return targets


def groups_of(targets: Sequence[TargetFile]) -> list[list[TargetFile]]:
    """Group the files by reload command. Each group is updated together."""
    groups: dict[str | Path, list[TargetFile]] = {}
    for target in targets:
        groups.setdefault(target.reload or target.destination, []).append(target)
    return list(groups.values())


def _pair(word: str) -> dict[str, object]:
    drive, rest = os.path.splitdrive(word)
    source, _, destination = rest.partition(":")
    if not source or not destination or ":" in os.path.splitdrive(destination)[1]:
        raise bad_args(f"{word}: expected TEMPLATE:FILE, such as web.j2:/etc/web.conf; use --reload for a command")
    return {"source": drive + source, "destination": destination}


def _tables(path: Path) -> Iterator[dict[str, object]]:
    document = cast("dict[str, Any]", read_document(decode_text(read_file(path)), "toml"))
    tables = document.pop("template", [])
    if document or not isinstance(tables, list) or not all(isinstance(table, dict) for table in tables):
        raise ValueError(f"{next(iter(document), 'template')}: all settings must be in a [[template]] table")
    for number, table in enumerate(tables, 1):
        for name, value in table.items():
            if name not in _SETTINGS:
                raise ValueError(f"template {number}: unknown setting {name}; expected {', '.join(_SETTINGS)}")
            if not isinstance(value, _SETTINGS[name]):
                wanted = "true or false" if _SETTINGS[name] is bool else "a quoted string"
                raise ValueError(f"template {number}: {name} must be {wanted}")
        if not table.get("source") or not table.get("destination"):
            raise ValueError(f"template {number}: source and destination are required")
        yield table


def _target(settings: dict[str, object], folder: Path) -> TargetFile:
    source, destination = (folder / os.path.expanduser(str(settings[name])) for name in ("source", "destination"))
    if os.path.exists(destination) and not destination.is_file():
        raise bad_args(f"{destination} is not a regular file; use --dry-run to print instead of writing")
    mode = str(settings["mode"])
    if mode and not re.fullmatch("0?[0-7]{3}", mode):
        raise bad_args(f"mode {mode}: expected three octal digits, such as 640")
    return TargetFile(
        source,
        Path(os.path.realpath(destination)),
        str(settings["check"]),
        str(settings["reload"]),
        int(mode, 8) if mode else None,
        bool(settings["allow-empty"]),
    )
