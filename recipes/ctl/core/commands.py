"""The command tree, and command lookup.

A command matches by its name or by a prefix that is unique among its siblings. Global flags may precede the command
name.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from recipes.ctl.core.flags import Flag, FlagSet
from recipes.ctl.core.gotext import quote

APPLICATION = "Application commands"
"""The first group in the help."""


class UnknownCommandError(Exception):
    """The command does not exist. The message suggests similar commands.

    Attributes:
        group: The full name of the group that lacks it.
    """

    def __init__(self, message: str, group: str) -> None:
        super().__init__(message)
        self.group = group


class Command:
    """The declaration of a command or command group.

    Args:
        use: The name and arguments, as shown in help.
        short: A one-line description.
        run: The handler as ``module:function``, imported lazily; empty for a group.
        flags: The command's own flags.
        shared: Flags that subcommands inherit.
        long: A longer description for help.
        children: Subcommands.
        group: The heading under which help lists the command.
        groups: The headings for the subcommands, in order. Not needed if they are ungrouped.
        bare_is_name: If used without arguments or its own flags, treat the name as an argument of the parent: ``queue
            work`` shows the queue "work". It is ignored if the parent has no handler.
    """

    __slots__ = (
        "bare_is_name",
        "children",
        "flags",
        "group",
        "groups",
        "long",
        "name",
        "parent",
        "run",
        "shared",
        "short",
        "use",
    )

    def __init__(
        self,
        use: str,
        short: str,
        run: str = "",
        *,
        flags: Sequence[Flag] = (),
        shared: Sequence[Flag] = (),
        long: str = "",
        children: Sequence[Command] = (),
        group: str = "",
        groups: Sequence[str] = (),
        bare_is_name: bool = True,
    ) -> None:
        self.bare_is_name = bare_is_name
        self.use = use
        self.group = group
        self.groups = tuple(groups)
        self.name = use.split(" ", 1)[0]
        self.short = short
        self.run = run
        self.long = long
        self.flags = (*flags, Flag("help", False, f"help for {self.name}", short="h"))
        self.shared = tuple(shared)
        self.children = tuple(children)
        self.parent: Command | None = None
        for child in self.children:
            child.parent = self
            child.bare_is_name &= bool(run)

    @property
    def path(self) -> str:
        """The full command name, starting at the root."""
        return self.name if self.parent is None else f"{self.parent.path} {self.name}"

    @property
    def root(self) -> Command:
        """The root command."""
        return self if self.parent is None else self.parent.root

    @property
    def use_line(self) -> str:
        """The usage line, including the parent commands."""
        above = f"{self.parent.path} " if self.parent is not None else ""
        return f"{above}{self.use} [flags]"

    def local_flags(self) -> list[Flag]:
        """Return the flags declared by this command, sorted by name."""
        return sorted((*self.flags, *self.shared), key=lambda flag: flag.name)

    def inherited_flags(self) -> list[Flag]:
        """Return the flags inherited from parent commands, sorted by name."""
        flags: list[Flag] = []
        group = self.parent
        while group is not None:
            flags += group.shared
            group = group.parent
        return sorted(flags, key=lambda flag: flag.name)

    def flag_set(self) -> FlagSet:
        """Return a new set of all flags that this command accepts."""
        return FlagSet((*self.inherited_flags(), *self.local_flags()))

    def find(self, arguments: Sequence[str]) -> tuple[Command, list[str]]:
        """Return the matching command and the remaining arguments.

        Raises:
            UnknownCommandError: A word is not a subcommand of a group.
        """
        command = self
        rest = list(arguments)
        while True:
            words = list(_words(command.flag_set(), rest))
            child = command._child(rest[words[0]]) if words else None
            if child is None:
                break
            del rest[words[0]]
            command = child
        if words and command.children and not command.run:
            raise UnknownCommandError(command.unknown(rest[words[0]]), command.path)
        return command, rest

    def _child(self, name: str) -> Command | None:
        close = []
        for child in self.children:
            if child.name == name:
                return child
            # Accept an abbreviation only if this command cannot run by itself. Otherwise the word may be one of its
            # arguments.
            if name and child.name.startswith(name) and not self.run:
                close.append(child)
        # If the abbreviation is ambiguous, prefer etcdctl's commands, so that abbreviations that work there work here
        # too.
        if len(close) > 1:
            close = [child for child in close if child._is_of_etcdctl()]
        return close[0] if len(close) == 1 else None

    def _is_of_etcdctl(self) -> bool:
        return ".etcdctl." in self.run or any(child._is_of_etcdctl() for child in self.children)

    def unknown(self, name: str) -> str:
        """Return the error message for an unknown subcommand."""
        # The import is lazy, because only this error needs it and each import delays the start of every command.
        from difflib import get_close_matches

        text = f"unknown command {quote(name)} for {quote(self.path)}"
        names = [child.name for child in self.children]
        similar = get_close_matches(name.lower(), names)
        meant = [other for other in names if other.startswith(name.lower()) or other in similar]
        if meant:
            text += "\n\nDid you mean this?\n" + "".join(f"\t{other}\n" for other in meant)
        return text


def _words(flags: FlagSet, arguments: Sequence[str]) -> Iterator[int]:
    """Yield the indexes of the positional arguments."""
    skip = False
    for index, argument in enumerate(arguments):
        if skip:
            skip = False
        elif argument == "--":
            return
        elif argument.startswith("-"):
            skip = flags.takes_next(argument)
        elif argument:
            yield index
