"""Parser for user crontabs as in crontab(5): variable assignments, and lines with a schedule and a command.

Extensions: ``@every 90s`` is a schedule, and the comment ``# job: NAME`` names the next job. Machines identify a job by
name, so the default name depends only on the schedule and command, never on the position in the file.
"""

from __future__ import annotations

import hashlib
import io
import re
import shutil
import sys
import time
from dataclasses import dataclass
from datetime import UTC, tzinfo
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from kvserver.system.textfile import decode_text
from recipes._runtime.kvctl_command import kvctl_command
from recipes.jobs.cron.schedule import CronExpression, Every, Schedule

_NAME = re.compile(r"#\s*job:\s*([\w.-]+)", re.IGNORECASE)
_MEANT_AS_NAME = re.compile(r"#\s*job:", re.IGNORECASE)
_VARIABLE = re.compile(r"([A-Za-z_]\w*)\s*=\s*(.*)")
_INTERVAL = re.compile(r"(?:(\d+)h)?(?:(\d+)m)?(?:(\d+)s)?")
_WEEKDAY = r"(?:sun|mon|tue|wed|thu|fri|sat)(?:day|sday|nesday|rsday|urday)?"
_SCHEDULE_FIELD = re.compile(rf"(?:[\d*?]|{_WEEKDAY})(?:[\d*/,#L-]|{_WEEKDAY})*", re.IGNORECASE)
_USER_AND_COMMAND = re.compile(r"[A-Za-z_][\w.-]*\s+([\w/.~$(\[{:'\"]\S*)")
_SHELL_WORD = re.compile(
    r"[(\[{:.]$|[(/]|\w+=|(?:alias|builtin|case|cd|command|declare|echo|eval|exec|exit|export|false|for|hash|if|kill|let"
    r"|printf|read|set|shopt|source|test|time|trap|true|type|ulimit|umask|unset|until|wait|while)$"
)
"""Shell syntax and builtins that can start a command without a ``PATH`` lookup."""


@dataclass(frozen=True, slots=True)
class CrontabEntry:
    """One job in a crontab.

    Attributes:
        name: The job's name in the store.
        schedule: A cron expression, or an interval in seconds.
        zone: The time zone of the cron expression.
        command: The shell command.
        stdin: The text after the first ``%``.
        variables: The variables set above the job's line.
    """

    name: str
    schedule: str | int
    zone: tzinfo
    command: str
    stdin: str
    variables: dict[str, str]

    def times(self) -> Schedule:
        """Return the parsed schedule, or raise ``ValueError`` if it is invalid or never fires."""
        return Every(self.schedule) if isinstance(self.schedule, int) else CronExpression(self.schedule, self.zone)


class Crontab:
    """A parsed crontab file.

    Attributes:
        entries: The jobs by name.
        notes: Warnings about likely mistakes, each with the first line it applies to.

    Raises:
        ValueError: A line is invalid, or the file has no jobs.
    """

    def __init__(self, data: bytes, namespace: str = "") -> None:
        self.entries: dict[str, CrontabEntry] = {}
        self.notes: dict[str, int] = {}
        self._namespace = namespace
        self._variables: dict[str, str] = {}
        self._zone: tzinfo = UTC
        self._name = ""
        self._name_line = 0
        for number, line in enumerate(io.StringIO(decode_text(data), newline=None), 1):
            self._number = number
            try:
                self._read(line.strip())
            except ValueError as error:
                raise ValueError(f"line {number}: {error}") from None
        if not self.entries:
            raise ValueError("no jobs found: add lines such as '0 3 * * * ./backup'")

    def _note(self, text: str) -> None:
        self.notes.setdefault(text, self._number)

    def _read(self, line: str) -> None:
        if "\0" in line:
            raise ValueError("unexpected NUL byte: save the file as plain text")
        # Each blank line or comment resets the name, so that the next job does not inherit the name of a commented-out
        # job.
        if not line or line.startswith("#"):
            self._name = named[1] if (named := _NAME.fullmatch(line)) else ""
            if _MEANT_AS_NAME.match(line):
                self._name_line = self._number
        elif variable := _VARIABLE.fullmatch(line):
            self._set(variable[1], variable[2])
        else:
            self._add(*_split_line(line))

    def _set(self, name: str, value: str) -> None:
        if len(value) > 1 and value[0] == value[-1] and value[0] in "'\"":
            value = value[1:-1]
        self._variables[name] = value
        if name == "MAILTO" and value:
            command = kvctl_command("cron", "JOB", namespace=self._namespace)
            self._note(f"no mail is sent: `{command}` shows the output")
        elif name == "CRON_TZ":
            try:
                self._zone = ZoneInfo(value) if value not in ("", "UTC") else UTC
            except (ZoneInfoNotFoundError, ValueError, OSError):
                raise ValueError(f"CRON_TZ={value}: no such time zone; use a name such as Europe/Berlin") from None

    def _add(self, schedule: str | int, text: str) -> None:
        command, stdin = _split_input(text)
        if self._name_line and not self._name:
            self._note(f"line {self._name_line} does not name this job: put '# job: ONE-WORD' directly above it")
        self._name_line = 0
        name, self._name = self._name or _default_name(schedule, text), ""
        if name in self.entries:
            raise ValueError(f"duplicate job name {name!r}: put '# job: ANOTHER-NAME' above this one")
        self.entries[name] = entry = CrontabEntry(name, schedule, self._zone, command, stdin, dict(self._variables))
        if isinstance(times := entry.times(), CronExpression):
            if times.surprises:
                self._note("a step exceeds its field's range and matches only once: use a schedule such as @every 90m")
            if "CRON_TZ" not in self._variables and (time.timezone or time.daylight or "TZ" in self._variables):
                self._note("times are in UTC, not in local time: set CRON_TZ above")
        if stdin:
            self._note("text after % is the command's input: write \\% for a percent sign")
        if "\\\\" in command:
            self._note("a doubled backslash reaches the shell unchanged, but Debian's cron passes on a single one")
        if re.search(r"(?<![\\&])&\s*(#.*)?$", command):
            self._note("the exit code of a background command is not recorded: remove the final &")
        self._check_user_column(command)

    def _check_user_column(self, command: str) -> None:
        """Detect the user column of ``/etc/cron.d``. The user may not exist here, or may share a program's name."""
        words = _USER_AND_COMMAND.match(command)
        first = command.split()[0]
        is_user = words is not None and _is_user(first) and self._is_command(words[1])
        if first == "root" or (is_user and not self._is_command(first)):
            raise ValueError(f"remove the user {first!r}: all jobs run as the user of kvctl")
        if is_user or (words and not self._is_command(first)):
            self._note(f"{first!r} is run as a program: if it is a user, remove it; otherwise check PATH")

    def _is_command(self, word: str) -> bool:
        # Accept any word on Windows, because `_SHELL_WORD` does not know the built-in commands of cmd.exe.
        if sys.platform == "win32":
            return True
        return bool(_SHELL_WORD.match(word) or shutil.which(word, path=self._variables.get("PATH")))


def _is_user(name: str) -> bool:
    if sys.platform == "win32":
        return False
    import pwd

    try:
        pwd.getpwnam(name)
    except KeyError:
        return False
    return True


def _split_line(line: str) -> tuple[str | int, str]:
    """Return the schedule and the rest of a job's line."""
    first = line.split()[0].lower()
    if first == "@reboot":
        raise ValueError("@reboot cannot be shared between machines: use the machine's own cron for this line")
    count = 2 if first == "@every" else 1 if first.startswith("@") else 5
    *fields, rest = line.split(maxsplit=count)
    if len(fields) < count or rest.startswith(("#", "%")):
        raise ValueError("expected minute, hour, day, month, weekday and a command, or NAME=value")
    if _SCHEDULE_FIELD.fullmatch(rest.split()[0]):
        raise ValueError("the schedule has too many fields: remove seconds and year, or use a form such as @every 30s")
    if first != "@every":
        return " ".join(fields).lower(), rest
    if not (interval := _INTERVAL.fullmatch(fields[1])):
        raise ValueError(f"@every {fields[1]}: expected an interval such as 30s or 1h30m")
    hours, minutes, seconds = map(int, interval.groups("0"))
    return hours * 3600 + minutes * 60 + seconds, rest


def _split_input(text: str) -> tuple[str, str]:
    """Split a command from its input. An unescaped ``%`` is a newline."""
    lines = re.sub(r"\\.|%", lambda found: {"%": "\n", "\\%": "%"}.get(found[0], found[0]), text)
    command, _, stdin = lines.partition("\n")
    return command, stdin.removesuffix("\n") + "\n" if stdin else ""


def _default_name(schedule: str | int, text: str) -> str:
    """Return the program name plus a hash. This must never change, because releases run side by side."""
    words = text.split()
    program = re.sub(r"[^A-Za-z0-9_.-]", "", re.split(r"[%;|&<>]", words[0])[0].rpartition("/")[2]).strip(".-")
    digest = hashlib.sha256(" ".join([str(schedule), *words]).encode()).hexdigest()
    # If the command starts with a variable assignment, leave that out of the name, because it may contain a secret.
    return f"{program if program and '=' not in words[0] else 'job'}-{digest[:8]}"
