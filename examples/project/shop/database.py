"""The connection pool, the outbox and the inbox, which endpoints and handlers share."""

import os
from collections.abc import Iterator

from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker

from recipes.integrations.sqlalchemy import Inbox, Outbox
from shop.models import Base
from shop.service import svc

engine = create_engine(os.environ.get("DATABASE_URL", "sqlite:///shop.db"), pool_pre_ping=True)
sessions = sessionmaker(engine)
outbox = Outbox(svc, engine, metadata=Base.metadata)
inbox = Inbox(svc, engine, metadata=Base.metadata)


@svc.resource
def connection_pool() -> Iterator[None]:
    yield  # the service runs here
    engine.dispose()
