"""The application's tables, and the names that its processes share with the campaign."""

from __future__ import annotations

from typing import Literal, NamedTuple

from pydantic import BaseModel
from sqlalchemy import Column, Integer, MetaData, String, Table

TOPIC = "events"
TASK = "bank.audit"
ACCOUNTS = range(12)

TTL = 3
"""The lease of every process, in seconds."""

metadata = MetaData()

accounts = Table(
    "accounts",
    metadata,
    Column("id", Integer, primary_key=True, autoincrement=False),
    Column("version", Integer, nullable=False),
)

events = Table("events", metadata, Column("id", String(32), primary_key=True))
"""A writer inserts a row with each event, so the table lists exactly the committed ones."""

effects = Table(
    "effects",
    metadata,
    Column("seq", Integer, primary_key=True),
    Column("id", String(32), nullable=False, index=True),
    Column("account", Integer),
    Column("version", Integer),
)
"""A consumer inserts a row for each event that it applies. No constraint prevents a duplicate."""


class Event(BaseModel):
    """A message, or the argument of a job.

    Attributes:
        account: The ordering key, if it has one.
        version: Counts the account's committed events from 1.
    """

    id: str
    account: int | None = None
    version: int | None = None


class Settings(NamedTuple):
    """The command line of a process."""

    role: Literal["writer", "relay", "consumer"]
    style: Literal["blocking", "async"]
    endpoints: str
    url: str
    directory: str
    seed: str
    planted: str
