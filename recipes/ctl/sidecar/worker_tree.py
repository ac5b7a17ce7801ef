"""Declares the ``queue`` and ``topics`` subcommands that let any program produce and consume items."""

from __future__ import annotations

from recipes.ctl.core.commands import Command
from recipes.ctl.core.flags import DURATION, KILL_AFTER, SLICE, STOP_SIGNAL, Flag

_SECOND = 1_000_000_000
_ID = Flag("id", "", "deduplication ID: nothing is added while an entry with this ID is stored")
_HEADER = Flag("header", [], "headers for the consumer (name=value,...)", kind=SLICE)

_RULES = """Exit code 0 acknowledges the item, and 65 dead-letters it immediately. 126 or 127 stops the
worker without counting the attempt. Any other code schedules a retry."""

_WORK_LONG = f"""Runs a program for each item, with the item on standard input and with KVCTL_QUEUE,
KVCTL_ITEM_ID, KVCTL_TRY and KVCTL_FENCING_TOKEN in its environment.

$ kvctl queue work mail --jobs 4 -- ./send

{_RULES}"""

_CONSUME_LONG = f"""Runs a program for each message, with the message on standard input and with KVCTL_TOPIC,
KVCTL_OFFSET, KVCTL_ITEM_ID, KVCTL_TRY and KVCTL_FENCING_TOKEN in its environment.

$ kvctl topics consume orders --group billing -- ./bill

{_RULES}"""


def _worker_flags(retry_delay: int) -> tuple[Flag, ...]:
    return (
        Flag("jobs", 1, "number of programs to run concurrently", short="j"),
        Flag("count", 0, "exit after this many runs, including failed ones (default: no limit)"),
        Flag("max-tries", 5, "failed attempts after which an item is dead-lettered"),
        Flag("retry-delay", retry_delay, "delay before the first retry; quadruples each time", kind=DURATION),
        Flag("timeout", 0, "timeout for each attempt (default: no limit)", kind=DURATION),
        Flag("keep", 0, "how long dead letters are kept (default: forever)", kind=DURATION),
        Flag("ttl", 10, "seconds until other workers take over if kvctl or the machine dies"),
        Flag("drain", 30 * _SECOND, "grace period for running programs after SIGTERM", kind=DURATION),
        KILL_AFTER,
        STOP_SIGNAL,
    )


def queue_commands() -> tuple[Command, ...]:
    """Declare ``queue push`` and ``queue work``."""
    return (
        Command(
            "push <queue> [item] (default: standard input)",
            "Adds an item to a work queue and prints its ID",
            "recipes.ctl.sidecar.producers:push",
            flags=(
                Flag("priority", 100, "0 to 999; lower values are delivered first"),
                Flag("delay", 0, "delay before the item is delivered", kind=DURATION),
                Flag("max-items", 0, "exit with 75 if the queue has this many unfinished items; 0 for no limit"),
                _HEADER,
                _ID,
            ),
            bare_is_name=True,
        ),
        Command(
            "work <queue> -- <program> [argument...]",
            "Runs a program for each item of a work queue",
            "recipes.ctl.sidecar.consumers:work",
            flags=_worker_flags(5 * _SECOND),
            long=_WORK_LONG,
            bare_is_name=True,
        ),
    )


def topic_commands() -> tuple[Command, ...]:
    """Declare ``topics publish`` and ``topics consume``."""
    return (
        Command(
            "publish <topic> [message] (default: standard input)",
            "Publishes a message and prints its offset",
            "recipes.ctl.sidecar.producers:publish",
            flags=(
                Flag("ordering-key", "", "messages with the same key are handled one at a time, in order"),
                Flag("keep-messages", 100_000, "messages to retain; 0 for no limit; the default keeps unhandled ones"),
                Flag("keep-bytes", 0, "maximum total size of the messages to retain; 0 for no limit"),
                Flag("keep", 0, "how long this message is retained (default: forever)", kind=DURATION),
                _HEADER,
                _ID,
            ),
            bare_is_name=True,
        ),
        Command(
            "consume <topic> --group <group> -- <program> [argument...]",
            "Runs a program for each message, as a member of a consumer group",
            "recipes.ctl.sidecar.consumers:consume",
            flags=(
                Flag("group", "", "the consumer group; its members share the messages"),
                Flag("shards", 8, "number of shards for the group; must be the same for all members"),
                Flag("replay", True, "start a new group at the oldest message instead of the next one"),
                *_worker_flags(_SECOND),
            ),
            long=_CONSUME_LONG,
            bare_is_name=True,
        ),
    )
