"""The application's tables, and the names that its processes share with the campaign."""

from __future__ import annotations

from enum import StrEnum
from typing import Literal, NamedTuple

from pydantic import BaseModel
from sqlalchemy import Column, Integer, MetaData, String, Table

TOPIC = "events"
TASK = "bank.audit"

OUTBOX_TABLE = "kvserver_outbox"
"""Django's name for it. All writers use this one table, so that the events of a key have one order."""

ACCOUNTS = range(12)
WEB_ACCOUNTS = range(12, 16)
"""Those of gunicorn's workers. One that is paused as the relay keeps its row locks, which would stop the writers."""

TTL = 3
"""The lease of every process, in seconds."""

HANDLER_TIMEOUT_SECONDS = 4

PATIENCE_SECONDS = 120.0
"""What takes longer has stalled."""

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


class Note(StrEnum):
    """What the processes report, and the campaign has to see before it ends."""

    ROLLBACK = "rollbacks"
    SAVEPOINT_ROLLBACK = "rollbacks to a savepoint"
    DJANGO_COMMIT = "commits by Django"
    WEB_COMMIT = "commits by preloaded workers"
    FORK = "forks with a connection in the pool"
    MESSAGE_NACK = "nacks of a message after its claim"
    JOB_NACK = "nacks of a job after its claim"
    READ_ONLY = "statements of a relay that the demoted primary rejected"
    REFUSAL = "reports by the second store's relay that the table is taken"


class Settings(NamedTuple):
    """The command line of a process.

    Attributes:
        role: ``web`` writes and is a candidate for the relay. ``competitor`` is a candidate in the second store.
    """

    role: Literal["writer", "relay", "consumer", "web", "competitor"]
    style: Literal["blocking", "async", "Django", "preloaded"]
    endpoints: str
    url: str
    directory: str
    seed: str
    planted: str
