"""What a rendered list shows after its last key has gone."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from recipes.ctl.sidecar.template.rendering import FileRenderer
from recipes.ctl.sidecar.template.targets import TargetFile
from recipes.ctl.sidecar.view import Values


@pytest.mark.parametrize("function", ["ls", "tree"])
@pytest.mark.parametrize(
    ("rounds", "expected"),
    [
        (["ada bob", "bob", ""], ["ada bob", "bob", ""]),
        (["one*", "", "", "two*"], ["one", "one", "one", "two"]),
        (["ada one*", "", ""], ["ada one", "one", "one"]),
        (["one*", "ada", ""], ["one", "ada", ""]),
        (["ada", "", "one*", ""], ["ada", "", "one", "one"]),
    ],
)
def test_empty_folder_keeps_only_its_leased_keys(tmp_path: Path, function: str, rounds: list[str], expected: list[str]):
    """A star marks a key that has a lease."""
    source = tmp_path / "in.j2"
    source.write_text("{{ " + function + "('users') | join(' ') }}")
    read = Mock()
    renderer = FileRenderer(TargetFile(source, tmp_path / "out"), read, Mock(), {})
    contents = [b""]
    for names in map(str.split, rounds):
        read.return_value = Values({f"users/{name.rstrip('*')}": b"" for name in names})
        read.return_value.leased = {f"users/{name[:-1]}" for name in names if name.endswith("*")}
        contents.append(renderer.render(contents[-1]))
    assert [content.decode() for content in contents[1:]] == expected
