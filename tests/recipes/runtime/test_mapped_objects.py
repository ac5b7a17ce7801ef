"""A message or a task's argument never silently lacks the fields that SQLAlchemy has expired."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest
from pydantic import BaseModel, model_serializer
from sqlalchemy import Column, Integer, create_engine, select
from sqlalchemy.orm import Session, defer, deferred, load_only, registry

from recipes import sync
from recipes._runtime import serialization
from recipes.pubsub.arguments import to_payload

sqlmodel = pytest.importorskip("sqlmodel")
Field, Relationship = sqlmodel.Field, sqlmodel.Relationship

MODELS = registry()
SCAN = Column("scan", Integer)


class Model(sqlmodel.SQLModel, registry=MODELS):
    pass


class Order(Model, table=True):
    id: int = Field(primary_key=True)
    total: int = 0


class Invoice(Model, table=True):
    __mapper_args__ = {"properties": {"scan": deferred(SCAN)}}  # noqa: RUF012

    id: int = Field(primary_key=True)
    code: int = Field(0, exclude=True)
    scan: int = Field(0, sa_column=SCAN)
    order_id: int = Field(1, foreign_key="order.id")
    order: Order = Relationship()


class Parcel(Model, table=True):
    id: int = Field(primary_key=True)

    @model_serializer
    def serialize(self) -> dict[str, int]:
        return {"id": self.id}


class Placed(BaseModel):
    orders: list[Order]


@pytest.fixture
def session() -> Iterator[Session]:
    serialization._warn_once.cache_clear()
    engine = create_engine("sqlite://")
    MODELS.metadata.create_all(engine)
    with Session(engine) as session:
        yield session
    engine.dispose()


def committed(session: Session, row):
    session.add(row)
    session.commit()
    return row


def as_argument(order: Order) -> bytes:
    def charge(order: Order) -> None: ...

    return sync.Service("shop").task(charge)._arguments.encode((order,), {})


ENCODERS = {
    "message": to_payload,
    "in a dict": lambda order: to_payload({"orders": [order]}),
    "in a model": lambda order: to_payload(Placed(orders=[order])),
    "argument": as_argument,
}
each_encoder = pytest.mark.parametrize("encode", ENCODERS.values(), ids=ENCODERS.keys())


@each_encoder
def test_expired_object_is_rejected_until_it_is_refreshed(session, encode, caplog):
    order = committed(session, Order(id=1, total=50))
    with pytest.raises(ValueError, match=r"all fields of this Order.*session\.refresh"):
        encode(order)
    session.refresh(order)
    assert b'"total":50' in encode(order)
    assert not caplog.messages


@each_encoder
def test_expired_fields_of_a_partly_expired_object_are_loaded(session, encode, caplog):
    order = committed(session, Order(id=1, total=50))
    session.refresh(order, ["id"])
    assert b'"total":50' in encode(order)
    assert not caplog.messages


@each_encoder
def test_partly_expired_object_that_cannot_load_its_fields_is_refused(session, encode):
    order = committed(session, Order(id=1, total=50))
    session.refresh(order, ["id"])
    session.expunge(order)
    with pytest.raises(ValueError, match=r"some fields of this Order \(total\)"):
        encode(order)


@pytest.mark.parametrize("is_in_session", [False, True])
@pytest.mark.parametrize("option", [load_only(Order.id), defer(Order.total)], ids=["load_only", "defer"])
def test_column_that_a_query_omits_is_not_reported(session, option, is_in_session, caplog):
    order = committed(session, Order(id=1, total=50))
    if not is_in_session:
        session.expunge(order)
    assert to_payload(session.scalars(select(Order).options(option)).one()) == b'{"id":1}'
    assert not caplog.messages


def test_relationships_and_excluded_or_deferred_columns_are_not_reported(session, caplog):
    invoice = committed(session, Invoice(id=2, order=Order(id=1)))
    session.refresh(invoice)
    session.expire(invoice.order)
    session.expire(invoice, ["code"])
    assert json.loads(to_payload(invoice)) == {"id": 2, "order_id": 1}
    assert not caplog.messages


def test_fields_that_a_serializer_loads_are_not_reported(session, caplog):
    assert to_payload(committed(session, Parcel(id=3))) == b'{"id":3}'
    assert not caplog.messages


@each_encoder
@pytest.mark.parametrize("deep", [False, True])
def test_copy_from_before_the_commit_keeps_its_fields(session, encode, deep, caplog):
    session.add(order := Order(id=1, total=50))
    session.flush()
    copy = order.model_copy(deep=deep)
    before = encode(copy)
    session.commit()
    assert encode(copy) == before
    assert not caplog.messages


@each_encoder
@pytest.mark.parametrize("update", [{}, {"total": 60}])
def test_incomplete_copy_of_an_expired_object_is_rejected(session, encode, update):
    order = committed(session, Order(id=1, total=50))
    with pytest.raises(ValueError, match="all fields of this Order"):
        encode(order.model_copy(update=update))


@each_encoder
@pytest.mark.parametrize("update", [{}, {"total": 60}])
def test_copy_of_an_expired_object_is_warned_of_after_its_original_is_loaded(session, encode, update, caplog):
    order = committed(session, Order(id=1, total=50))
    copy = order.model_copy(update=update)
    session.refresh(order)
    assert b'"id"' not in encode(copy)
    (warning,) = caplog.messages
    assert f"Order ({'id' if update else 'id, total'}), so it is stored without them" in warning
    assert warning.endswith("call session.refresh() on the original before you copy it")
    assert b'"id":1' in encode(order.model_copy(update=update))
    assert len(caplog.messages) == 1


def test_copy_of_an_expired_object_is_warned_of_after_its_original_is_gone(session, caplog):
    order = committed(session, Order(id=1, total=50))
    copy = order.model_copy()
    session.refresh(order)
    del order
    assert to_payload(copy) == b"{}"
    assert len(caplog.messages) == 1


def test_deep_copy_of_an_expired_object_is_rejected_after_its_original_is_loaded(session):
    order = committed(session, Order(id=1, total=50))
    copy = order.model_copy(deep=True)
    session.refresh(order)
    with pytest.raises(ValueError, match="all fields of this Order"):
        to_payload(copy)


def test_copy_that_has_its_primary_key_is_not_reported(session, caplog):
    committed(session, Order(id=1, total=50))
    order = session.scalars(select(Order).options(defer(Order.total))).one()
    copy = order.model_copy()
    assert order.total == 50
    assert to_payload(copy) == b'{"id":1}'
    assert not caplog.messages


def test_copy_of_an_unsaved_object_without_a_primary_key_is_not_reported(session, caplog):
    assert to_payload(Order(total=50).model_copy()) == b'{"total":50}'
    assert not caplog.messages


@each_encoder
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_partial_copy_is_encoded_with_a_warning_that_may_be_ignored(session, encode, caplog):
    order = committed(session, Order(id=1, total=50))
    session.refresh(order)
    assert b'"id":1' in encode(order.copy(include={"id", "total"}))
    assert not caplog.messages
    for _ in range(2):
        assert b'{"total":50}' in encode(order.copy(include={"total"}))
    (warning,) = caplog.messages
    assert "Order (id), so it is stored without them: ignore this if your copy leaves them out on purpose" in warning


@each_encoder
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_partial_copy_of_an_expired_object_is_rejected(session, encode):
    order = committed(session, Order(id=1, total=50))
    with pytest.raises(ValueError, match=r"copy of Order .*call session.refresh\(\) on the original"):
        encode(order.copy(include={"total"}))
