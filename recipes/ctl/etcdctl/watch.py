"""``watch``: prints events, optionally runs a program for each, or reads watch commands from standard input."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from queue import Queue
from typing import NamedTuple

from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.proto.conventions import prefix_end
from kvserver.system.bounded_input import InputTooLargeError, read_line
from recipes._runtime.environment import variables_of
from recipes.ctl.command_tree import watch_command
from recipes.ctl.core.exit_codes import (
    EXIT_BAD_ARGS,
    EXIT_ERROR,
    EXIT_INTERRUPTED,
    EXIT_INVALID_INPUT,
    CommandError,
    as_command_error,
    bad_args,
)
from recipes.ctl.core.flags import FlagError, FlagSet
from recipes.ctl.core.gotext import quote, raw
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.resuming_watches import ResumingWatches, Watch, cancel_text
from recipes.ctl.core.settings import request_bytes_max
from recipes.ctl.core.tokenizer import split_words
from recipes.ctl.core.transport import CallError

_BAD_NUMBER = "bad number of arguments"


class WatchSpec(NamedTuple):
    """A watch request, and the program to run for each event."""

    request: rpc_pb2.WatchCreateRequest
    program: list[str]


def run(invocation: Invocation) -> None:
    """Watch a key or a range."""
    key, end = _environment(invocation, "WATCH_KEY"), _environment(invocation, "WATCH_RANGE_END")
    if not key and end:
        raise bad_args(f"ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={quote(end)}")
    environment = [word for word in (key, end) if word]
    if invocation.flags.on("interactive"):
        _interactive(invocation, environment)
        return
    words, program = split_program(_after_name(invocation.arguments), invocation.words, environment, interactive=False)
    client = invocation.client()
    with as_command_error(EXIT_BAD_ARGS, ValueError):
        spec = WatchSpec(watch_request(words, invocation.flags), program)
    invocation.check_namespace(spec.request.key, spec.request.range_end)
    watcher = ResumingWatches(client)
    watch = watcher.add(spec.request)

    def has_responses() -> bool:
        watcher.pump()
        return bool(watch.responses)

    try:
        while not (watch.cancelled and not watch.responses):
            client.wait(has_responses)
            _print(invocation, watch, spec.program)
    except CallError as error:
        invocation.eprint(f"watch was canceled ({error})")
    raise CommandError(EXIT_INTERRUPTED, "watch is canceled by the server")


def _environment(invocation: Invocation, name: str) -> str:
    return next(filter(None, (invocation.environ.get(variable, "") for variable in variables_of(name))), "")


def _after_name(arguments: list[str]) -> list[str]:
    """Return the part of the command line after ``watch``."""
    return arguments[arguments.index("watch") + 1 :] if "watch" in arguments else arguments


def split_program(
    whole: list[str], words: list[str], environment: list[str], *, interactive: bool
) -> tuple[list[str], list[str]]:
    """Split the key and range end from the program that follows ``--``.

    Args:
        whole: All arguments after ``watch``, including flags.
        words: The same without flags and ``--``.
        environment: The key and range end from the environment. If set, the arguments may only name a program.
        interactive: Whether the arguments come from standard input.

    Raises:
        CommandError: There are too few or too many arguments.
    """
    separator = whole.index("--") if "--" in whole else -1
    program = whole[separator + 1 :] if separator >= 0 else []
    if separator >= 0 and not program:
        raise bad_args(f"{_BAD_NUMBER} (found separator --, but no commands)")
    if separator < 0 and not environment and not (words if interactive else whole):
        raise bad_args(_BAD_NUMBER)
    own = words[: len(words) - len(program)]
    if environment and own:
        raise bad_args(f"{_BAD_NUMBER} (found conflicting environment key)")
    return [*environment, *own], program


def watch_request(words: list[str], flags: FlagSet) -> rpc_pb2.WatchCreateRequest:
    """Build the request from a command line.

    Raises:
        ValueError: The arguments or flags are invalid.
    """
    if not words:
        raise ValueError(_BAD_NUMBER)
    key, end = raw(words[0]), b""
    prefix = flags.on("prefix")
    if len(words) == 2:
        if prefix:
            raise ValueError("`range_end` and `--prefix` are mutually exclusive")
        end = raw(words[1])
    elif prefix:
        key, end = (key, prefix_end(key)) if key else (b"\0", b"\0")
    return rpc_pb2.WatchCreateRequest(
        key=key,
        range_end=end,
        start_revision=flags.number("rev"),
        prev_kv=flags.on("prev-kv"),
        progress_notify=flags.on("progress-notify"),
    )


def _print(invocation: Invocation, watch: Watch, program: list[str]) -> None:
    """Print a watch's pending responses, and run the program for each event."""
    while watch.responses:
        response = watch.responses.popleft()
        if response.canceled:
            invocation.eprint(f"watch was canceled ({cancel_text(response)})")
        elif not response.events:
            invocation.line(f"progress notify: {response.header.revision}")
        invocation.printer().watch(response)
        invocation.stdout.flush()
        for event in response.events if program else ():
            _run_program(invocation, program, response.header.revision, event)


def _run_program(invocation: Invocation, program: list[str], revision: int, event: kv_pb2.Event) -> None:
    environ = {
        "ETCD_WATCH_REVISION": str(revision),
        "ETCD_WATCH_EVENT_TYPE": quote(kv_pb2.Event.EventType.Name(event.type)),
        "ETCD_WATCH_KEY": quote(event.kv.key),
        "ETCD_WATCH_VALUE": quote(event.kv.value),
    }
    try:
        status = invocation.start_program(program, environ).wait(invocation.client())
        reason = f"exit status {status}" if status > 0 else f"signal: {-status}"
    except OSError as error:
        status, reason = 1, f'exec: "{program[0]}": {os.strerror(error.errno or 0).lower()}'
    if status:
        shown = " ".join(quote(word) for word in program)
        invocation.eprint(f"command [{shown}] error ({reason})")
        raise CommandError(EXIT_ERROR, None)


# The rest of this module implements the interactive mode.


class _Input:
    """Reads lines from standard input in a background thread.

    Args:
        invocation: Provides the input stream.
        wake: Called after each line.
    """

    def __init__(self, invocation: Invocation, wake: Callable[[], None]) -> None:
        self.lines: Queue[bytes | InputTooLargeError] = Queue(maxsize=1)
        self._line_bytes_max = request_bytes_max(invocation.flags)
        self._stdin = invocation.stdin
        self._wake = wake
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def _read(self) -> None:
        try:
            while True:
                line = read_line(self._stdin, self._line_bytes_max)
                self.lines.put(line)
                self._wake()
                if not line.endswith(b"\n"):
                    return
        except InputTooLargeError as error:
            self.lines.put(error)
            self._wake()
        except (OSError, ValueError):
            return


def _interactive(invocation: Invocation, environment: list[str]) -> None:
    client = invocation.client()
    watcher = ResumingWatches(client)
    watches: list[tuple[Watch, list[str]]] = []
    lines = _Input(invocation, client.waker()).lines

    def something() -> bool:
        watcher.pump()
        return not lines.empty() or any(watch.responses for watch, _ in watches)

    while True:
        with as_command_error(EXIT_ERROR, CallError):
            client.wait(something)
        for watch, program in watches:
            _print(invocation, watch, program)
        if not lines.empty():
            line = lines.get()
            if isinstance(line, InputTooLargeError):
                raise line
            if not line.endswith(b"\n"):
                raise CommandError(EXIT_INVALID_INPUT, "error reading watch request line: EOF")
            spec = _dispatch(invocation, watcher, line[:-1], environment)
            if spec is not None:
                invocation.check_namespace(spec.request.key, spec.request.range_end)
                watches.append((watcher.add(spec.request), spec.program))


def _dispatch(invocation: Invocation, watcher: ResumingWatches, line: bytes, defaults: list[str]) -> WatchSpec | None:
    """Parse an interactive command. Return the watch to create, or execute any other command.

    Raises:
        CommandError: The line's flags or arguments are invalid, which aborts the command.
    """
    text = line.decode("utf-8", "surrogateescape")
    words = [word.decode("utf-8", "surrogateescape") for word in split_words(line)]
    if not words:
        invocation.eprint(f"Invalid command: {text} (watch and progress supported)")
    elif words[0] == "progress":
        with as_command_error(EXIT_ERROR, CallError):
            watcher.request_progress()
    elif words[0] != "watch":
        invocation.eprint(f"Invalid command {text} (only support watch)")
    elif len(words) < 2 and not defaults:
        invocation.eprint(f"Invalid command {text} (command type or key is not provided)")
    else:
        flags = watch_command().flag_set()
        with as_command_error(EXIT_BAD_ARGS, FlagError):
            rest = flags.parse(words[1:])
        own, program = split_program(words[1:], rest, defaults, interactive=True)
        try:
            return WatchSpec(watch_request(own, flags), program)
        except ValueError as error:
            invocation.eprint(f"Invalid command {text} ({error})")
    return None
