"""``queue push`` and ``topics publish``: store an argument or standard input byte for byte."""

from __future__ import annotations

import shlex
from collections.abc import Awaitable, Callable

from recipes._runtime.arguments import whole_number
from recipes.client.client import Client
from recipes.ctl.core.application import connected, print_outcome
from recipes.ctl.core.arguments import pairs_of, seconds_of
from recipes.ctl.core.exit_codes import EXIT_ERROR, EXIT_NOT_FREE, CommandError, as_command_error, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.errors import OutcomeUnknownError, QueueFullError
from recipes.jobs.queue.queue import Queue
from recipes.pubsub.retention_policy import DEFAULT
from recipes.pubsub.topic import MESSAGE_BYTES_MAX, Topic


def push(invocation: Invocation) -> None:
    """Enqueue an item and print its ID."""
    flags, delay = invocation.flags, seconds_of(invocation, "delay")
    name, value = _name_and_value(invocation)
    headers = pairs_of(invocation, "header") or None

    async def send(client: Client) -> str:
        queue = Queue(client, name, max_items=whole_number("--max-items", flags.number("max-items"), least=0) or None)
        with as_command_error(EXIT_NOT_FREE, QueueFullError):
            return await queue.put(
                value, priority=flags.number("priority"), delay=delay, id=_id(invocation), headers=headers
            )

    _send_and_print(invocation, "id", send)


def publish(invocation: Invocation) -> None:
    """Publish a message, and print its offset."""
    flags, keep = invocation.flags, seconds_of(invocation, "keep")
    name, value = _name_and_value(invocation)
    headers = pairs_of(invocation, "header") or None

    async def send(client: Client) -> int:
        most = whole_number("--keep-messages", flags.number("keep-messages"), least=0)
        if "keep-messages" not in flags.given:
            # Passing the library's default declares no limit, so the topic's recorded limits stay in effect.
            most = DEFAULT
        size = whole_number("--keep-bytes", flags.number("keep-bytes"), least=0)
        topic = Topic(client, name, keep_messages=most or None, keep_bytes=size or None, keep_seconds=keep or None)
        key = flags.text("ordering-key") or None
        with as_command_error(EXIT_NOT_FREE, QueueFullError):
            return await topic.publish(value, key=key, id=_id(invocation), headers=headers)

    _send_and_print(invocation, "offset", send)


def _id(invocation: Invocation) -> str | None:
    """Return ``--id``. It must be UTF-8, because list commands print it as JSON."""
    text = invocation.flags.text("id")
    try:
        text.encode()
    except UnicodeEncodeError:
        raise bad_args(f"--id {text!r}: must be valid UTF-8") from None
    return text or None


def _name_and_value(invocation: Invocation) -> tuple[str, bytes]:
    if len(invocation.words) == 2:
        value = invocation.args[1]
    elif len(invocation.words) != 1:
        raise bad_args(f"expected a name and one value: {invocation.command.use_line}")
    elif not (value := invocation.stdin.read(MESSAGE_BYTES_MAX + 1)):
        # Reject empty input, because it usually means that the previous command in the pipeline has failed.
        raise bad_args("standard input is empty; to send an empty value, pass '' as an argument")
    if len(value) > MESSAGE_BYTES_MAX:
        raise bad_args(f"the value exceeds {MESSAGE_BYTES_MAX} bytes; store it elsewhere and send a reference")
    return invocation.words[0], value


def _send_and_print(invocation: Invocation, field: str, send: Callable[[Client], Awaitable[str | int]]) -> None:
    async def attempt(client: Client) -> str | int:
        try:
            return await send(client)
        except OutcomeUnknownError as error:
            raise CommandError(
                EXIT_ERROR, f"{error.message}; to store it once, retry the command with --id {shlex.quote(error.id)}"
            ) from None

    result = connected(invocation, attempt)
    print_outcome(invocation, str(result), {field: result})
