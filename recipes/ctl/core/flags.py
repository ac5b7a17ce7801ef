"""Flag parsing with the rules and error messages of pflag, the Go library that etcdctl uses.

Accepts ``--name value``, ``--name=value``, ``-n value``, ``-nvalue`` and ``-n=value``. Boolean flags take a value only
with ``=``. Flags and arguments may be interleaved, and ``--`` ends the flags.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from recipes.ctl.core.exit_codes import EXIT_BAD_FEATURE, CommandError
from recipes.ctl.core.gotext import format_duration, parse_bool, parse_duration, parse_int, quote

Value = str | int | bool | list[str]

SLICE, STRING, BOOL, INT, DURATION = "stringSlice", "string", "bool", "int", "duration"


class FlagError(Exception):
    """A flag is unknown or has an invalid value. The message matches etcdctl's."""


def _parse_slice(text: str) -> list[str]:
    return text.split(",") if text else []


_PARSERS: dict[str, Callable[[str], Value]] = {
    STRING: str,
    BOOL: parse_bool,
    INT: lambda text: parse_int(text, 0),
    DURATION: parse_duration,
    SLICE: _parse_slice,
}


class Flag:
    """The declaration of a flag.

    Args:
        name: The long name.
        default: The default value. Durations are in nanoseconds.
        usage: The help text.
        kind: The value type. Inferred from the default if omitted.
        short: The one-letter name.
    """

    __slots__ = ("default", "kind", "name", "short", "usage")

    def __init__(self, name: str, default: Value, usage: str, *, kind: str = "", short: str = "") -> None:
        self.name = name
        self.default = default
        self.usage = usage
        self.short = short
        if not kind:
            kind = BOOL if isinstance(default, bool) else INT if isinstance(default, int) else STRING
        self.kind = kind

    def default_text(self) -> str:
        """Return the default as help shows it."""
        if isinstance(self.default, bool):
            return "true" if self.default else "false"
        if isinstance(self.default, list):
            return "[" + ",".join(self.default) + "]"
        if self.kind == DURATION:
            return format_duration(int(self.default))
        return quote(self.default) if isinstance(self.default, str) else str(self.default)


KILL_AFTER = Flag("kill-after", 30 * 10**9, "grace period between SIGTERM and SIGKILL", kind=DURATION)
STOP_SIGNAL = Flag(
    "stop-signal", "", "signal to stop the program with instead of SIGTERM, such as QUIT; also stops kvctl"
)


class FlagSet:
    """The flags of one command line: their declarations, their values, and which ones were set."""

    def __init__(self, flags: Iterable[Flag]) -> None:
        self._flags = {flag.name: flag for flag in flags}
        self._short = {flag.short: flag for flag in self._flags.values() if flag.short}
        self._values: dict[str, Value] = {name: flag.default for name, flag in self._flags.items()}
        self.given: set[str] = set()

    # The methods below return the values of flags.

    def text(self, name: str) -> str:
        """Return a string flag."""
        value = self._values[name]
        assert isinstance(value, str)
        return value

    def on(self, name: str) -> bool:
        """Return a boolean flag."""
        value = self._values[name]
        assert isinstance(value, bool)
        return value

    def number(self, name: str) -> int:
        """Return a number or a duration in nanoseconds."""
        value = self._values[name]
        assert isinstance(value, int)
        return value

    def seconds(self, name: str) -> float:
        """Return a duration in seconds."""
        return self.number(name) / 1e9

    def texts(self, name: str) -> list[str]:
        """Return a list flag."""
        value = self._values[name]
        assert isinstance(value, list)
        return value

    def has(self, name: str) -> bool:
        """Return whether the flag is declared."""
        return name in self._flags

    # The methods below parse the command line.

    def set(self, name: str, text: str) -> None:
        """Parse a value and assign it to a flag.

        Raises:
            FlagError: The value is invalid.
        """
        flag = self._flags[name]
        try:
            value = _PARSERS[flag.kind](text)
        except ValueError as error:
            shown = f"-{flag.short}, --{name}" if flag.short else f"--{name}"
            raise FlagError(f'invalid argument {quote(text)} for "{shown}" flag: {error}') from None
        held = self._values[name]
        if isinstance(value, list) and isinstance(held, list) and name in self.given:
            value = held + value
        self._values[name] = value
        self.given.add(name)

    def parse(self, arguments: Sequence[str]) -> list[str]:
        """Parse the flags and return the positional arguments.

        Raises:
            FlagError: A flag is unknown or invalid.
        """
        rest: list[str] = []
        waiting = list(reversed(arguments))
        while waiting:
            argument = waiting.pop()
            if argument == "--":
                rest += reversed(waiting)
                break
            if argument.startswith("--"):
                self._parse_long(argument, waiting)
            elif argument.startswith("-") and argument != "-":
                self._parse_short(argument[1:], waiting)
            else:
                rest.append(argument)
        return rest

    def _parse_long(self, argument: str, waiting: list[str]) -> None:
        name, equals, text = argument[2:].partition("=")
        if not name or name[0] == "-":
            raise FlagError(f"bad flag syntax: {argument}")
        flag = self._flags.get(name)
        if flag is None:
            raise FlagError(f"unknown flag: --{name}{self._suggestion(name)}")
        if not equals:
            if flag.kind == BOOL:
                text = "true"
            elif waiting:
                text = waiting.pop()
            else:
                raise FlagError(f"flag needs an argument: --{name}")
        self.set(flag.name, text)

    def _parse_short(self, letters: str, waiting: list[str]) -> None:
        group = letters
        while letters:
            letter, letters = letters[0], letters[1:]
            flag = self._short.get(letter)
            if flag is None:
                raise FlagError(f"unknown shorthand flag: '{letter}' in -{group}")
            if letters[:1] == "=" and len(letters) > 1:
                text, letters = letters[1:], ""
            elif flag.kind == BOOL:
                text = "true"
            elif letters:
                text, letters = letters, ""
            elif waiting:
                text = waiting.pop()
            else:
                raise FlagError(f"flag needs an argument: '{letter}' in -{group}")
            self.set(flag.name, text)

    def _suggestion(self, name: str) -> str:
        # Import the module here, because only this error needs it and each import delays the start of every command.
        from difflib import get_close_matches

        found = get_close_matches(name.lower(), self._flags, n=1)
        return f" (did you mean --{found[0]}?)" if found else ""

    def takes_next(self, argument: str) -> bool:
        """Return whether this flag consumes the next argument as its value. Unknown flags are assumed to.

        Used to find the command name before the command's flags are known.
        """
        if "=" in argument:
            return False
        if argument.startswith("--"):
            flag = self._flags.get(argument[2:])
        elif len(argument) == 2:
            flag = self._short.get(argument[1])
        else:
            return False
        return flag is None or flag.kind != BOOL


def linearizable(flags: FlagSet) -> bool:
    """Return whether ``--consistency`` requests a linearizable read.

    Raises:
        CommandError: The value is neither ``l`` nor ``s``.
    """
    consistency = flags.text("consistency")
    if consistency not in ("s", "l"):
        raise CommandError(EXIT_BAD_FEATURE, f"unknown consistency flag {quote(consistency)}")
    return consistency == "l"
