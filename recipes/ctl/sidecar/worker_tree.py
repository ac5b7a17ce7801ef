"""The subcommands of ``queue`` and ``topics`` by which any program sends and handles items."""

from __future__ import annotations

from recipes.ctl.core.commands import Command
from recipes.ctl.core.flags import DURATION, KILL_AFTER, STOP_SIGNAL, Flag

_SECOND = 1_000_000_000
_ID = Flag("id", "", "a name for it: nothing is added while one of this name is stored")

_RULES = """Exit code 0: done. 65: to the dead letters at once. 126 or 127: the worker ends, and the
try does not count. Any other: again later."""

_WORK_LONG = f"""Runs a program for each item, with the item as its input, and with KVCTL_QUEUE,
KVCTL_ITEM_ID, KVCTL_TRY and KVCTL_FENCING_TOKEN in its environment.

$ kvctl queue work mail --jobs 4 -- ./send

{_RULES}"""

_CONSUME_LONG = f"""Runs a program for each message, with the message as its input, and with KVCTL_TOPIC,
KVCTL_OFFSET, KVCTL_ITEM_ID, KVCTL_TRY and KVCTL_FENCING_TOKEN in its environment.

$ kvctl topics consume orders --group billing -- ./bill

{_RULES}"""


def _worker_flags(retry_delay: int) -> tuple[Flag, ...]:
    return (
        Flag("jobs", 1, "how many programs run at a time", short="j"),
        Flag("count", 0, "end after so many runs of the program, failed ones too (never when not given)"),
        Flag("tries", 5, "so many failures make a dead letter"),
        Flag("retry-delay", retry_delay, "the pause after the first failure; it grows fourfold", kind=DURATION),
        Flag("timeout", 0, "how long one try may take (no limit when not given)", kind=DURATION),
        Flag("keep", 0, "how long dead letters are kept (for ever when not given)", kind=DURATION),
        Flag("ttl", 10, "seconds after which others take over when kvctl or the machine dies"),
        Flag("drain", 30 * _SECOND, "how long programs may go on after SIGTERM", kind=DURATION),
        KILL_AFTER,
        STOP_SIGNAL,
    )


def queue_commands() -> tuple[Command, ...]:
    """Declare those of ``queue``."""
    return (
        Command(
            "push <queue> [item] (the item can also be given from stdin)",
            "Puts an item into a work queue, and prints its id",
            "recipes.ctl.sidecar.producers:push",
            flags=(
                Flag("priority", 100, "0 to 999; smaller ones go first"),
                Flag("delay", 0, "how long it waits before it is handed out", kind=DURATION),
                Flag("max-items", 0, "exit with 75 if the queue has this many unfinished items; 0 for no limit"),
                _ID,
            ),
            bare_is_name=True,
        ),
        Command(
            "work <queue> -- <program> [argument...]",
            "Runs a program for each item of a work queue",
            "recipes.ctl.sidecar.workers:work",
            flags=_worker_flags(5 * _SECOND),
            long=_WORK_LONG,
            bare_is_name=True,
        ),
    )


def topic_commands() -> tuple[Command, ...]:
    """Declare those of ``topics``."""
    return (
        Command(
            "publish <topic> [message] (the message can also be given from stdin)",
            "Publishes a message, and prints its offset",
            "recipes.ctl.sidecar.producers:publish",
            flags=(
                Flag("ordering-key", "", "messages with the same key are handled one after the other, in their order"),
                Flag("keep-messages", 100_000, "the topic is trimmed to so many messages; 0 for no limit"),
                Flag("keep-bytes", 0, "the topic is trimmed to so many bytes of messages; 0 for no limit"),
                Flag("keep", 0, "how long this message is kept (for ever when not given)", kind=DURATION),
                _ID,
            ),
            bare_is_name=True,
        ),
        Command(
            "consume <topic> --group <group> -- <program> [argument...]",
            "Runs a program for each message, as a member of a consumer group",
            "recipes.ctl.sidecar.workers:consume",
            flags=(
                Flag("group", "", "the consumer group; its members share the messages"),
                Flag("shards", 8, "into how many parts the group divides the topic; the same at every member"),
                Flag("replay", True, "a new group begins with the oldest message, not with the next one"),
                *_worker_flags(_SECOND),
            ),
            long=_CONSUME_LONG,
            bare_is_name=True,
        ),
    )
