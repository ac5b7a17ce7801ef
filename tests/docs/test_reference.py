"""The API reference recommends a few names, shows signatures, and gives every method of ``Service`` one entry."""

from __future__ import annotations

import pkgutil
import re

import pytest

import recipes
import recipes.sync
from tests.tools.pages import REFERENCE, SIGNATURES, documented, with_code

MAIN_NAMES = re.compile(r"^## The names that most programs need$.*?(?=^#)", re.MULTILINE | re.DOTALL)
LINKED_NAME = re.compile(r"\[`(\w+)`\]\(")


def test_index_recommends_at_most_twenty_exported_names() -> None:
    (section,) = MAIN_NAMES.findall((REFERENCE / "index.md").read_text())
    names = LINKED_NAME.findall(section)
    assert 0 < len(names) <= 20
    assert set(names) <= set(recipes.__all__)


@pytest.mark.parametrize("name", ["recipes.Service", "recipes.sync.Service"])
def test_every_service_method_has_exactly_one_entry(name: str) -> None:
    service = pkgutil.resolve_name(name)
    class_entry = (REFERENCE / "service.md").read_text().partition(f"autoclass:: {name}\n")[2].partition("```")[0]
    entries = re.findall(r":: (\w+)", class_entry)
    on_recipe_pages = [entry for page in REFERENCE.glob("*.md") for entry in documented(page) if ".Service." in entry]
    for member in on_recipe_pages:
        owner, _, method = member.rpartition(".")
        # A method that both classes inherit has one entry, under the async class.
        if owner == name or pkgutil.resolve_name(member) is getattr(service, method):
            entries.append(method)
    assert sorted(entries) == [method for method in dir(service) if not method.startswith("_")]


def test_stale_signatures_are_replaced_with_those_of_the_code() -> None:
    marker = "<!-- signatures Delivery.nack Delivery.ack integrations.sqlalchemy.Inbox.claim -->\n"
    current = 'Delivery.nack(error="", *, delay=None)\nDelivery.ack()\n\nInbox.claim(session, item)\n'
    assert with_code(f"{marker}```py\nDelivery.nack(reason)\n```") == f"{marker}```py\n{current}```"


@pytest.mark.parametrize("page", ["pubsub", "outbox", "service", "locks", "config", "discovery", "jobs"])
def test_page_shows_its_main_signatures_in_its_first_two_sections(page: str) -> None:
    sections = (REFERENCE / f"{page}.md").read_text().split("\n## ")[1:3]
    assert any(map(SIGNATURES.search, sections))
