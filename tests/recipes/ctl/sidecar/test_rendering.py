"""What a rendered list shows after its last key has gone."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from recipes.ctl.sidecar.template.rendering import FileRenderer, RenderError
from recipes.ctl.sidecar.template.targets import TargetFile
from recipes.ctl.sidecar.view import Selection, Values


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


def renderer_of(tmp_path, template, read):
    source = tmp_path / "in.j2"
    source.write_text(template)
    return FileRenderer(TargetFile(source, tmp_path / "out"), read, Mock(), {})


@pytest.mark.parametrize(("function", "names"), [("ls", b"ada"), ("tree", b"ada team/bob")])
def test_only_tree_lists_the_keys_of_subfolders(tmp_path, function, names):
    read = Mock(return_value=Values(dict.fromkeys(["users/", "users/ada", "users/team/bob"], b"")))
    assert renderer_of(tmp_path, "{{ " + function + "('users') | join(' ') }}", read).render(b"") == names
    read.assert_called_once_with(Selection("users/", True))


def test_first_rendering_does_not_empty_a_list_in_an_existing_file(tmp_path):
    renderer = renderer_of(tmp_path, "{{ ls('users') | join(' ') }}", Mock(return_value=Values({})))
    with pytest.raises(RenderError, match="is empty; use --allow-empty"):
        renderer.render(b"ada")


def test_list_that_the_template_stopped_using_keeps_no_old_entries(tmp_path):
    read = Mock()
    renderer = renderer_of(tmp_path, "{% if key('on') %}{{ ls('users') | join(' ') }}{% endif %}", read)
    contents = []
    for switch, users in ((b"yes", {"users/ada": b""}), (b"", {}), (b"yes", {})):
        values = Values(users)
        values.leased = set(users)
        read.side_effect = [Values({"on": switch}), values]
        contents.append(renderer.render(b""))
    assert contents == [b"ada", b"", b""]
