"""``topics``: lists topics and the progress of their consumer groups."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Literal

from kvserver.system.textfile import readable
from recipes.client.client import Client
from recipes.client.types import Json
from recipes.console.formatting import many
from recipes.console.group_causes import oldest_age
from recipes.ctl.admin.deletion import run_delete
from recipes.ctl.admin.namespaces import listed
from recipes.ctl.core.application import connected, one_name, print_json, show
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.inventory.key_classifier import RecipeKind
from recipes.inventory.topics import Group, read_groups, topics
from recipes.pubsub.consumer_group.seek import seek as seek_group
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
        columns = ("group", "shard", "offset", "waiting", "failing", "dead", "lost", "state", "oldest")
        groups = listed(invocation, RecipeKind.TOPIC, lambda client: read_groups(client, TopicKeys(topic)), topic)
        is_json = invocation.printer().name == "json"
        found = [record for group in groups for record in _shard_records(group, is_json=is_json)]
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


def seek(invocation: Invocation) -> None:
    """Move a consumer group to a position, and print how many messages it will replay and skip."""
    if len(invocation.words) != 3:
        raise bad_args("topics seek requires a topic, a consumer group, and oldest, newest or an offset")
    name, group, text = invocation.words
    position = _position(text)
    moved = connected(invocation, lambda client: seek_group(client, TopicKeys(name), group, position))
    if invocation.printer().name == "json":
        print_json(invocation, {"replayed": moved.replayed, "skipped": moved.skipped})
    else:
        counts = f"{many(moved.replayed, 'message')} to replay, {moved.skipped:,} skipped"
        invocation.line(readable(f"{name}, {group}: {counts}"))


def _position(text: str) -> int | Literal["oldest", "newest"]:
    if text == "oldest":
        return "oldest"
    if text == "newest":
        return "newest"
    if not text.isdecimal():
        raise bad_args(f"the position must be oldest, newest or an offset, got {text!r}")
    return int(text)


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


def _shard_records(group: Group, *, is_json: bool) -> Iterator[Record]:
    """Yield a row for each shard. Only the first has what concerns the whole group."""
    whole: Record = {"lost": group.lost, "state": group.state.name}
    if is_json:
        whole["oldest_seconds"] = group.state.oldest_seconds
    else:
        whole["oldest"] = oldest_age(group.state)
    for shard in group.shards:
        yield {
            "group": group.name,
            "shard": shard.number,
            "offset": shard.offset,
            "waiting": shard.waiting,
            "failing": shard.failing,
            "dead": shard.dead,
            "failure": None if shard.failure is None else shard.failure._asdict(),
            **whole,
        }
        whole = dict.fromkeys(whole)
