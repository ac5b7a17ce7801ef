"""A document holds only the text of a pattern, so a pattern with other flags stays out of it."""

from __future__ import annotations

import re
from typing import Any

import pytest
from pydantic import BaseModel, create_model

from recipes import ConfigInvalidError
from recipes.config.model.binding import Binding
from recipes.config.writing.model_editor import ModelEditor
from tests.recipes.config.writer import Writer

Pattern = re.Pattern[str]
SPAM = re.compile("spam", re.IGNORECASE)


def stored_filters(kind: Any, default: object) -> list[Any]:
    """Return what each write makes of a nested model with such a field."""
    group: Any = create_model("Filter", blocked=(kind, default), limit=(int, 5), action=(str, "drop"))
    writer = Writer({}, create_model("Settings", filter=(group, group()), filters=(list[group], [])))
    return [
        writer.update({"filter.limit": 6})["filter"],
        writer.update({"filters": [group(limit=6)]})["filters"][0],
        writer.publish({"filter": group(limit=6)})["filter"],
    ]


@pytest.mark.parametrize(
    ("kind", "default"),
    [
        (Pattern, SPAM),
        (Pattern, re.compile("spam  # :-(", re.VERBOSE)),
        (list[Pattern], [re.compile("eggs"), SPAM]),
        (set[Pattern], {SPAM}),
        (dict[str, Pattern], {"subject": SPAM}),
        (dict[Pattern, int], {SPAM: 1}),
    ],
    ids=["single", "verbose", "list", "set", "mapping", "key"],
)
def test_default_with_flags_is_not_stored(kind: Any, default: object) -> None:
    assert stored_filters(kind, default) == [{"limit": 6}] * 3


class Blocklist(BaseModel):
    blocked: Pattern = re.compile("nobody")


@pytest.mark.parametrize("text", ["spam", "(?i)spam"])
def test_pattern_whose_text_has_all_its_flags_is_stored(text: str) -> None:
    assert Writer({}, Blocklist).update({"blocked": re.compile(text)}) == {"blocked": text}


def test_write_of_a_pattern_that_would_lose_its_flags_is_refused() -> None:
    editor = ModelEditor(Binding("c", Blocklist, "json"))
    with pytest.raises(ValueError, match=r"write them inline, such as \(\?i\)"):
        editor.edit({}, {"blocked": SPAM}, None)
    with pytest.raises(ConfigInvalidError, match="write them inline"):
        editor.write(Blocklist(blocked=SPAM))
