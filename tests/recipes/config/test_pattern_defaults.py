"""A document holds only the text of a pattern, so a default with other flags stays out of it."""

from __future__ import annotations

import re
from typing import Any

import pytest
from pydantic import create_model

from tests.recipes.config.writer import Writer

Pattern = re.Pattern[str]
SPAM = re.compile("spam", re.IGNORECASE)


def stored_filters(kind: Any, default: object) -> list[Any]:
    """Return what each write that stores defaults makes of a nested model with such a field."""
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
    assert stored_filters(kind, default) == [{"limit": 6, "action": "drop"}] * 3


@pytest.mark.parametrize("text", ["spam", "(?i)spam"])
def test_default_whose_text_has_all_its_flags_is_stored(text: str) -> None:
    assert [group["blocked"] for group in stored_filters(Pattern, re.compile(text))] == [text] * 3
