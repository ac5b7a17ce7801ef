"""What genuine etcd's ``.proto`` files define, as plain data.

``python -m tests.kvserver.api.protocol DIRECTORY`` records it.

The directory is that of the Go module ``go.etcd.io/etcd/api/v3``. Kept are names, numbers and types: the protocol's
facts.
"""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

RECORDED = Path(__file__).with_name("protocol_3_7_4.json")
FILES = ("etcdserverpb/rpc.proto", "mvccpb/kv.proto", "authpb/auth.proto")

Definitions = dict[str, dict[str, str]]
"""By full name of a message, enum or service: its fields, values or methods, each with number and type."""

_TOKEN = re.compile(r'"[^"]*"|[\w.]+|[{}();=\[\]<>,:]')
_COMMENT = re.compile(r"//[^\n]*|/\*.*?\*/", re.DOTALL)


def definitions(text: str) -> Definitions:
    """Read one file."""
    tokens = _TOKEN.findall(_COMMENT.sub("", text))
    package = tokens[tokens.index("package") + 1]
    found: Definitions = {}
    scopes: list[str] = []
    place = 0

    def skip_block(start: int) -> int:
        depth, end = 1, start + 1
        while depth:
            depth += {"{": 1, "}": -1}.get(tokens[end], 0)
            end += 1
        return end

    while place < len(tokens):
        word = tokens[place]
        if word in ("message", "enum", "service", "oneof"):
            scopes.append("" if word == "oneof" else tokens[place + 1])
            if word != "oneof":
                found[".".join([package, *filter(None, scopes)])] = {}
            place += 3
        elif word == "}":
            scopes.pop()
            place += 1
        elif word in ("syntax", "package", "import", "option", "reserved", ";"):
            while tokens[place] != ";":
                place = skip_block(place) if tokens[place] == "{" else place + 1
            place += 1
        else:
            members = found[".".join([package, *filter(None, scopes)])]
            end = place
            while tokens[end] not in (";", "{"):
                end += 1
            declared = tokens[place:end]
            if word == "rpc":
                members[declared[1]] = " ".join(declared[2:]).replace("( ", "(").replace(" )", ")")
            else:
                equals = declared.index("=")
                kind = " ".join(each.rpartition(".")[2] for each in declared[: equals - 1])
                members[declared[equals - 1]] = f"{declared[equals + 1]} {kind}".strip()
            place = skip_block(end) if tokens[end] == "{" else end + 1
    return found


def read(directory: Path) -> Definitions:
    """Read all files of the protocol below a directory."""
    found: Definitions = {}
    for name in FILES:
        found.update(definitions((directory / name).read_text()))
    return found


if __name__ == "__main__":
    RECORDED.write_text(json.dumps(read(Path(sys.argv[1])), indent=1, sort_keys=True) + "\n")
