"""What pages are made from and made of: a :class:`Visit` says who asks for what, a :class:`Page` what there is to see.

A page is a function from the one to the other, a change is one too. They know nothing of HTTP.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, TypeAlias

from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes
from recipes.console.monitor import Monitor
from recipes.console.urls import Argument, Query, address

if TYPE_CHECKING:
    from recipes.console.sessions import Visitor


@dataclass(frozen=True, slots=True)
class Follow:
    """What to watch for a page that somebody looks at.

    Attributes:
        key: A key, with its namespace.
        prefix: Whether all keys that begin with it count.
    """

    key: bytes
    prefix: bool = True


@dataclass(frozen=True, slots=True)
class Page:
    """What a page shows.

    Attributes:
        template: The file that says how.
        title: The page's name.
        values: What the template needs.
        follows: The page is rendered again when one of these changes.
        every: It is also rendered again after so many seconds, which shows too whether the cluster still answers.
        status: The HTTP status.
    """

    template: str
    title: str
    values: Mapping[str, object] = field(default_factory=dict)
    follows: tuple[Follow, ...] = ()
    every: float = 10.0
    status: int = 200


@dataclass(frozen=True, slots=True)
class Done:
    """A change that was made.

    Attributes:
        text: What happened, in a sentence.
        address: The page to go on with.
    """

    text: str
    address: str


class Visit:
    """Somebody asks for a page, or for a change.

    Attributes:
        path: The page's path.
        query: The arguments of the address.
        form: The fields of the form, for a change.
        visitor: Who asks.
        monitor: The state of the members.
        base: The path below which a proxy shows the console, as ``/console``; "" without one.
    """

    def __init__(
        self, path: str, query: Query, visitor: Visitor, monitor: Monitor, form: Query | None = None, *, base: str = ""
    ) -> None:
        self.base = base
        self.path = path
        self.query = query
        self.form = form or Query("")
        self.visitor = visitor
        self.monitor = monitor

    @cached_property
    def namespace(self) -> str:
        """What the applications whose recipes are shown put in front of their keys."""
        return self.query.text("in")

    @cached_property
    def kv(self) -> Client:
        """The visitor's client, for the whole store."""
        return self.visitor.client

    @cached_property
    def recipes(self) -> Client:
        """The visitor's client in the namespace."""
        return self.kv.namespaced(self.namespace) if self.namespace else self.kv

    def below(self, prefix: str) -> Follow:
        """Return what to watch for keys of the recipes with this prefix."""
        return Follow(to_bytes(self.namespace + prefix))

    def link(self, path: str, **arguments: Argument) -> str:
        """Return the address of a page in the same namespace."""
        return address(self.base + path, {"in": self.namespace, **arguments})

    @property
    def address(self) -> str:
        """The address of this page."""
        return address(self.base + self.path, {name: self.query.text(name) for name in self.query.names()})


ShowPage: TypeAlias = Callable[[Visit], Awaitable[Page]]
"""Reads what a page shows."""

MakeChange: TypeAlias = Callable[[Visit], Awaitable[Page | Done]]
"""Makes a change, or returns a page that says what is missing."""


@dataclass(frozen=True, slots=True)
class Route:
    """A page and what can be done there.

    Attributes:
        path: Its path.
        show: What it shows.
        change: What its form does, None when it has none.
        needs_cluster: Whether it can only be shown while the cluster is reachable.
    """

    path: str
    show: ShowPage
    change: MakeChange | None = None
    needs_cluster: bool = True
