"""``topics``: lists topics and the progress of their consumer groups."""

from __future__ import annotations

from collections.abc import Iterable

from kvserver.system.textfile import readable
from recipes.client.client import Client
from recipes.client.types import Json
from recipes.ctl.admin.deletion import run_delete
from recipes.ctl.admin.namespaces import listed
from recipes.ctl.core.application import connected, one_name, show
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.inventory.key_classifier import RecipeKind
from recipes.inventory.topics import lost_by_group, shards, topics
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.topic import Topic

Record = dict[str, Json]


def run(invocation: Invocation) -> None:
    """Print all topics, or one topic's consumer groups."""
    topic = one_name(invocation, "topic")
    if topic is None:
        columns: tuple[str, ...] = ("topic", "messages", "oldest", "newest", "gone", "groups")
        show(invocation, listed(invocation, RecipeKind.TOPIC, _topics), columns)
    else:
        columns = ("group", "shard", "offset", "waiting", "failing", "dead", "lost")
        found = listed(invocation, RecipeKind.TOPIC, lambda client: _groups(client, TopicKeys(topic)), topic)
        show(invocation, found, columns)
        _print_tracebacks(invocation, [shard["failure"] for shard in found])


def dead(invocation: Invocation) -> None:
    """Print the dead letters of a consumer group."""
    if len(invocation.words) != 2:
        raise bad_args("topics dead requires a topic and a consumer group")
    name, group = invocation.words
    found = connected(invocation, lambda client: _dead(client, name, group))
    show(invocation, found, ("id", "offset", "tries", "error", "value", "headers"))
    _print_tracebacks(invocation, found)


def _print_tracebacks(invocation: Invocation, failures: Iterable[Json]) -> None:
    """Print the tracebacks below a table, if they were asked for. JSON always has them."""
    # A topic that is named like a subcommand is listed with that subcommand's flags.
    is_wanted = "tracebacks" in invocation.flags.given and invocation.flags.on("tracebacks")
    if not is_wanted or invocation.printer().name == "json":
        return
    for failure in failures:
        if isinstance(failure, dict):
            text = failure["traceback"] or failure["error"]
            invocation.line(readable(f"\nmessage {failure['id']}:\n{text}", keep="\n\t"))


def retry(invocation: Invocation) -> None:
    """Redeliver dead letters to a consumer group."""
    if len(invocation.words) < 2:
        raise bad_args("topics retry requires a topic and a consumer group, optionally followed by message IDs")
    name, group, *ids = invocation.words
    count = connected(invocation, lambda client: Topic(client, name).consume(group).retry(*ids))
    if count < len(set(ids)):
        text = f"{count} of {len(set(ids))} requeued: the rest are not dead letters of {group}"
        raise CommandError(EXIT_ERROR, text)
    invocation.line(f"{name}, {group}: {count} given back")


def delete(invocation: Invocation) -> None:
    """Delete a topic, or one of its consumer groups."""
    if "group" not in invocation.flags.given:
        run_delete(invocation, "topic", lambda client, name, force: Topic(client, name).delete(force=force))
        return
    group = invocation.flags.text("group")
    run_delete(
        invocation,
        f"group {group} of topic",
        lambda client, name, force: Topic(client, name).consume(group).delete(force=force),
    )


async def _dead(client: Client, name: str, group: str) -> list[Record]:
    return [
        {
            "id": letter.message.id,
            "offset": letter.message.offset,
            "tries": letter.tries,
            "error": letter.error,
            "traceback": letter.traceback,
            "value": letter.message.value.decode(errors="replace"),
            "headers": {**letter.message.headers},
            "key": letter.message.key,
            "published_at": letter.message.published_at.isoformat() if letter.message.published_at else None,
        }
        for letter in await Topic(client, name).consume(group).dead_letters()
    ]


async def _topics(client: Client) -> list[Record]:
    return [
        {
            "topic": one.name,
            "messages": one.messages,
            "oldest": one.oldest,
            "newest": one.newest,
            "gone": one.gone or None,
            "groups": [*one.groups],
        }
        for one in await topics(client)
    ]


async def _groups(client: Client, keys: TopicKeys) -> list[Record]:
    states = await shards(client, keys)
    lost = await lost_by_group(client, keys, {one.group for one in states})  # shown in a group's first row
    return [
        {
            "group": one.group,
            "shard": one.number,
            "offset": one.offset,
            "waiting": one.waiting,
            "failing": one.failing,
            "dead": one.dead,
            "lost": lost.pop(one.group, None),
            "failure": None if one.failure is None else one.failure._asdict(),
        }
        for one in states
    ]
