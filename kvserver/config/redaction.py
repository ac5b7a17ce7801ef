"""Keeps passwords out of the errors and warnings about settings, which end up in the server's log."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise

HIDDEN = "<secret>"

# This pattern matches credentials: the text between a URL's scheme and an @, or user:password in an address without a
# scheme. A password may contain any character, so the match extends to the last @ before the next URL. An @ in a
# member's name, as in etcd@2=URL, does not count.
_LOGIN = re.compile(r"""(?:(?<=://)(?![/\s])(?:(?!://).)+|[^\s"'=,:/]+:(?!//)(?:(?!://)\S)+)(?=@(?![^\s,:/?]*=))""")


def hide_logins(text: str) -> str:
    """Return a text with a placeholder for the user and password of each URL.

    >>> hide_logins("a=http://one:2380,b=http://root:p@ss@two:2380")
    'a=http://one:2380,b=http://<secret>@two:2380'
    """
    return _LOGIN.sub(HIDDEN, text)


def hide_password(flag: str, value: str) -> str:
    """Return the value of a flag, with a placeholder for the password if the flag takes one."""
    if flag == "discovery-password":
        return HIDDEN
    if flag == "discovery-user" and ":" in value:
        return f"{value.partition(':')[0]}:{HIDDEN}"
    return value


def hide_in_argument(word: str) -> str:
    """Return one word of a command line, such as ``--flag=value``, without passwords."""
    flag, separator, value = word.partition("=")
    return hide_logins(f"{flag}={hide_password(flag.lstrip('-'), value)}" if separator else word)


def hide_in_arguments(words: Sequence[str]) -> list[str]:
    """Return a command line without passwords. A flag's value may be the next word.

    >>> hide_in_arguments(["--discovery-password", "hunter2", "--discovery-password=hunter2"])
    ['--discovery-password', '<secret>', '--discovery-password=<secret>']
    """
    return [hide_in_argument(hide_password(before.lstrip("-"), word)) for before, word in pairwise(["", *words])]


def may_contain_password(text: str) -> bool:
    """Return whether the text of a configuration file has a login in a URL, or a setting that takes a password."""
    return "discovery-password" in text or "discovery-user" in text or hide_logins(text) != text
