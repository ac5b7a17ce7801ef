"""Formats the ``kvctl`` commands that messages advise, so that each can be pasted into a shell."""

from __future__ import annotations

import shlex
from collections.abc import Sequence


def kvctl_command(command: str, *arguments: str, flags: Sequence[str] = (), namespace: str | bytes) -> str:
    """Return a command line.

    >>> kvctl_command("queue jobs", "send mail", flags=["--state", "dead"], namespace="shop/")
    "kvctl queue jobs 'send mail' --state dead --namespace shop/"
    >>> kvctl_command("queue retry", "mail", "-7", namespace="shop/")
    'kvctl queue retry --namespace shop/ -- mail -7'

    Args:
        command: The command's name, such as ``"topics skip"``.
        arguments: Its positional arguments. One that starts with a dash is not taken for a flag.
        flags: Its flags and their values.
        namespace: The recipe's namespace. Pass ``""`` for a command without ``--namespace``, such as ``del``.
    """
    if isinstance(namespace, bytes):
        namespace = namespace.decode("utf-8", "surrogateescape")
    if namespace:
        flags = [*flags, "--namespace", namespace]
    needs_separator = any(argument.startswith("-") for argument in arguments)
    words = [*flags, "--", *arguments] if needs_separator else [*arguments, *flags]
    return " ".join(["kvctl", command, *map(_quote, words)])


def _quote(word: str) -> str:
    """Quote a word. Logs and terminals escape what is not printable, so such a word uses the shell's own escapes."""
    if word.isprintable():
        return shlex.quote(word)
    data = word.encode("utf-8", "surrogateescape")
    return "$'" + "".join(chr(byte) if bytes([byte]).isalnum() else f"\\{byte:03o}" for byte in data) + "'"
