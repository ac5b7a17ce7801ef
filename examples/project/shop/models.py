"""The tables and the event."""

from pydantic import BaseModel
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[str] = mapped_column(primary_key=True)
    customer: Mapped[str] = mapped_column(index=True)
    item: Mapped[str]
    cents: Mapped[int]


class Account(Base):
    __tablename__ = "accounts"

    customer: Mapped[str] = mapped_column(primary_key=True)
    points: Mapped[int]


class OrderPlaced(BaseModel):
    """Events outlive the release that wrote them, so give each new field a default."""

    id: str
    customer: str
    cents: int
