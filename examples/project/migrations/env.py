"""Connects Alembic to the shop's database."""

from alembic import context

from shop.database import engine  # this import also adds the tables of the outbox and the inbox
from shop.models import Base

with engine.connect() as connection:
    context.configure(connection, target_metadata=Base.metadata, render_as_batch=True)
    with context.begin_transaction():
        context.run_migrations()
