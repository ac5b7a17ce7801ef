"""Finds the passwords in URLs, so that pages and logs can omit them."""

from __future__ import annotations

import re

HIDDEN = "<secret>"

_AFTER_USER = re.compile(r"(://[^\s:/?#\[]{0,256}:)(?!\d+[/?#,])(\S{1,4096})(?=@)")
"""Drivers accept an unescaped ``@`` or ``/`` in a password, so it extends to the last ``@``. A port is no password."""

_IN_QUERY = re.compile(r"([?&;](?:password|passwd|pwd)=)([^\s&;]+)", re.IGNORECASE)


def url_passwords(text: str) -> list[str]:
    """Return the passwords of the URLs in a text.

    >>> url_passwords("redis://:p@ss@cache:6379/0"), url_passwords("https://example.com:8443/users/@ann")
    (['p@ss'], [])
    """
    return [found[2] for pattern in (_AFTER_USER, _IN_QUERY) for found in pattern.finditer(text)]


def hide_url_passwords(text: str, placeholder: str = HIDDEN) -> str:
    """Return a text with a placeholder for each password in a URL.

    >>> hide_url_passwords("postgres://app:s3cret@db/shop")
    'postgres://app:<secret>@db/shop'
    """
    for pattern in (_AFTER_USER, _IN_QUERY):
        text = pattern.sub(rf"\g<1>{placeholder}", text)
    return text
