"""The rows of the layer for Django Channels."""

from __future__ import annotations

from functools import partial

from recipes.integrations.django.channels import ChannelLayer
from tests.bench.growth.row import LINEAR, Operation, Row
from tests.bench.growth.trial import Trial

PREFIXES = ("topics/channels/", "topics.buckets/channels/", "topics.floor/channels", "channels.named/channels/")


async def join(layer: ChannelLayer, group: str) -> str:
    channel = await layer.new_channel()
    await layer.group_add(group, channel)
    return channel


async def send(layer: ChannelLayer, receivers: list[str], text: str = "hello") -> None:
    await layer.group_send("room", {"text": text})
    for channel in receivers:
        assert await layer.receive(channel) == {"text": text}


async def layer_with_groups(trial: Trial, groups: int) -> ChannelLayer:
    layer = ChannelLayer(trial.endpoint)
    for number in range(groups):
        await join(layer, f"room-{number}")
    return layer


async def join_among_groups(trial: Trial, size: int) -> Operation:
    return partial(join, await layer_with_groups(trial, size), "room")


async def send_among_groups(trial: Trial, size: int) -> Operation:
    layer = await layer_with_groups(trial, size)
    return partial(send, layer, [await join(layer, "room")])


async def send_to_all(trial: Trial, size: int) -> Operation:
    layer = ChannelLayer(trial.endpoint)
    return partial(send, layer, [await join(layer, "room") for _ in range(size)])


async def send_large(trial: Trial, size: int) -> Operation:
    layer = ChannelLayer(trial.endpoint)
    return partial(send, layer, [await join(layer, "room")], "x" * size)


ROWS = [
    Row("Channels: connect and join", "sockets and groups", 50, join_among_groups),
    Row("Channels: send to one socket", "sockets and groups", 50, send_among_groups),
    Row("Channels: send to all sockets", "sockets", 50, send_to_all, LINEAR),
    Row("Channels: send", "bytes", 50_000, send_large, LINEAR, counts_bytes=True),
]
