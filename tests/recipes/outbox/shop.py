"""A small blocking application with an outbox and an inbox."""

from __future__ import annotations

from sqlalchemy import Engine, create_engine, func, select
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from recipes.client.event_loops.background import background_loop
from recipes.client.event_loops.cross_thread import run_blocking
from recipes.integrations.sqlalchemy import Inbox, Outbox
from recipes.sync import Service, Topic
from tests.support.waiting import until


def define_models():
    """Return new metadata, and the model of an account in it."""

    class Base(DeclarativeBase):
        pass

    class Account(Base):
        __tablename__ = "accounts"
        id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
        balance: Mapped[int] = mapped_column(default=0)

    return Base.metadata, Account


class Shop:
    """The application in one process."""

    def __init__(self, url: str | Engine, *, name: str = "shop", creates_tables: bool = True, **options) -> None:
        self.svc = Service(name, ttl=60, **options)
        self.engine = url if isinstance(url, Engine) else create_engine(url)
        self.metadata, self.Account = define_models()
        self.outbox = Outbox(self.svc, self.engine, metadata=self.metadata)
        self.inbox = Inbox(self.svc, self.engine, metadata=self.metadata)
        self.table = self.metadata.tables["recipes_outbox"]
        self.begin = sessionmaker(self.engine).begin
        self.relay = self.outbox._writer._core._relay
        if creates_tables:
            self.metadata.create_all(self.engine)

    def publish(self, *values, topic: str = "events", **options) -> None:
        """Commit one transaction with a message for each value."""
        with self.begin() as session:
            for value in values:
                self.outbox.publish(session, topic, value, **options)

    def rows(self) -> int:
        with self.engine.connect() as connection:
            return connection.scalar(select(func.count()).select_from(self.table))

    def stored(self, topic: str = "events") -> list[str]:
        return [message.text for message in Topic(self.svc.client, topic).messages()]

    def drained(self, topic: str = "events") -> list[str]:
        """Wait until the table is empty, and return the topic's messages."""
        until(lambda: self.rows() == 0, lambda: f"rows are left: {self.svc.health().problems}")
        return self.stored(topic)

    def start_relay(self) -> None:
        self.svc.start()
        until(lambda: self.relay.is_leading)

    def problem(self, kind: str):
        """Wait for a problem of this kind, and return it."""
        found = []
        until(lambda: found.extend(one for one in self.svc.health().problems if one.kind == kind) or found)
        return found[0]

    def wait_until_healthy(self) -> None:
        until(lambda: not self.svc.health().problems, lambda: str(self.svc.health().problems))

    def close(self) -> None:
        self.svc.stop()
        for work in (self.outbox._writer._core._background, self.inbox._claimer._core._background):
            run_blocking(work.close(), background_loop())  # a process that has not started the service
        self.svc.client.close()
        self.engine.dispose()
