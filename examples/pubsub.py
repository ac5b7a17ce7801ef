"""Pub/sub: all subscribers receive the same messages in order, even if they start late.

    python -m examples.pubsub

It prints::

    live: paid 7
    live: sent 7
    replayed: paid 7
    replayed: sent 7
    resumed: sent 7
"""

from __future__ import annotations

from examples.running import run
from recipes import Client, Topic


async def main(kv: Client) -> None:
    """Publish two messages, and read them in three ways."""
    orders = Topic(kv.namespaced("examples/pubsub/"), "orders", keep_seconds=60)
    async with orders.subscribe() as live:
        await orders.publish("paid 7")
        await orders.publish("sent 7")
        async for message in live.messages():
            print(f"live: {message.text}")
            if message.text == "sent 7":
                break

    offset = 0  # a subscriber needs only its last offset to resume
    async with orders.subscribe(replay=True) as late:
        async for message in late.messages():
            print(f"replayed: {message.text}")
            if message.text == "sent 7":
                break
            # A batch shares one message.offset, so resuming from that could skip the rest of it.
            offset = late.offset

    async with orders.subscribe(after=offset) as resumed:
        async for message in resumed.messages():
            print(f"resumed: {message.text}")
            break


if __name__ == "__main__":
    run(main)
