"""The navigation menu."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Item:
    """A page in the menu."""

    path: str
    title: str


@dataclass(frozen=True, slots=True)
class Group:
    """A section of the menu."""

    title: str
    items: tuple[Item, ...]


GROUPS = (
    Group("", (Item("/", "Overview"), Item("/keys", "Keys"))),
    Group(
        "Applications",
        (
            Item("/services", "Services"),
            Item("/workers", "Workers"),
            Item("/locks", "Locks and leaders"),
            Item("/configurations", "Configurations"),
            Item("/queues", "Queues"),
            Item("/topics", "Topics"),
            Item("/timetables", "Cron jobs"),
            Item("/partitions", "Partitions"),
            Item("/work", "Work recipe"),
        ),
    ),
    Group("Cluster", (Item("/members", "Members"), Item("/users", "Users"))),
)
