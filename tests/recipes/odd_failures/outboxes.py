"""The checks that all outboxes share."""

from tests.recipes.odd_failures.faults import ERRORS
from tests.recipes.odd_failures.models import BAD, item_model
from tests.support.waiting import eventually


async def start_service(form, svc) -> list[int]:
    """Start a service that runs the relay. Return the list to which it appends the number of each message."""
    received = []

    def receive(item: dict) -> None:
        received.append(item["number"])

    svc.subscribe("items", broadcast=True)(form.function(receive))
    await form.enter(svc)
    return received


async def check_model(form, faults, svc, publish, part) -> None:
    """Check that a message which cannot be serialized fails its transaction, and is not relayed."""
    item = item_model(faults, part)(number=BAD)
    received = await start_service(form, svc)
    for _ in faults:
        await form.check_raises(lambda: publish(item))
    await form.call(lambda: publish({"number": 0}))
    await eventually(lambda: 0 in received)
    assert received == [*(BAD for _ in ERRORS), 0]


async def check_relay(form, faults, svc, publish) -> None:
    """Check that the relay goes on, and relays each message once, if the application's code fails in its queries."""
    received = await start_service(form, svc)
    for number, _ in enumerate(faults):
        await form.call(lambda number=number: publish({"number": number}))
        await eventually(lambda number=number: number in received and faults.raised)
    assert received == list(range(len(ERRORS)))


def is_relay_read(statement: str) -> bool:
    """Return whether an SQL statement reads the messages, which only the relay does."""
    return statement.startswith("SELECT") and "payload" in statement.partition("FROM")[0]
