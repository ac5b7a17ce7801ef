"""Consumer group: members share a topic's messages, and failed messages are retried.

    python -m examples.consumergroup

It prints::

    order 1 charged on attempt 1
    order 2 failed: the bank is unreachable
    order 2 charged on attempt 2
    order 3 charged on attempt 1
"""

from __future__ import annotations

from examples.running import run
from recipes import Client, Topic


async def main(kv: Client) -> None:
    """Charge three orders of one customer, in order."""
    orders = Topic(kv.namespaced("examples/consumergroup/"), "orders", keep_seconds=60)
    for number in (1, 2, 3):
        await orders.publish(f"order {number}", key="customer 7")  # ordered by key

    async with orders.consume("billing", shards=4) as deliveries:
        async for delivery in deliveries:
            try:
                async with delivery as message:
                    if message.text == "order 2" and delivery.tries == 0:
                        raise ConnectionError("the bank is unreachable")
                    print(f"{message.text} charged on attempt {delivery.tries + 1}")
            except ConnectionError as error:
                print(f"{delivery.message.text} failed: {error}")
            if delivery.message.text == "order 3":
                break


if __name__ == "__main__":
    run(main)
