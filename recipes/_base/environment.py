"""Connection settings from environment variables, parsed the same way by ``kvctl`` and ``Client``.

``kvctl`` loads this module on every start, so it has no imports.
"""

from __future__ import annotations

PREFIXES = ("KVCTL_", "ETCDCTL_")
"""Variable name prefixes, in order of precedence. Empty variables are ignored."""


def variables_of(flag: str) -> tuple[str, ...]:
    """Return the environment variables for a global ``kvctl`` flag, in order of precedence.

    >>> variables_of("dial-timeout")
    ('KVCTL_DIAL_TIMEOUT', 'ETCDCTL_DIAL_TIMEOUT')
    """
    return tuple(prefix + flag.upper().replace("-", "_") for prefix in PREFIXES)


def split_user(user: str, password: str) -> tuple[str, str | None]:
    """Return the user name and password from ``--user`` and ``--password``; the password is None if missing.

    >>> split_user("ada:secret", ""), split_user("ada", "secret"), split_user("ada", "")
    (('ada', 'secret'), ('ada', 'secret'), ('ada', None))
    """
    if password:
        return user, password
    name, colon, password = user.partition(":")
    return name, password if colon else None


def split_endpoints(text: str) -> list[str]:
    """Split an endpoint list on commas and spaces. A Unix socket path may contain spaces.

    >>> split_endpoints("a:1, b:2 c:3,unix:///my dir/socket")
    ['a:1', 'b:2', 'c:3', 'unix:///my dir/socket']

    Raises:
        ValueError: a host is a bare number; the resolver would read 2379 as the address 0.0.9.75.
    """
    endpoints = []
    for part in map(str.strip, text.split(",")):
        if part.startswith(("unix://", "unixs://")):
            endpoints.append(part)
            continue
        for endpoint in part.split():
            host, _, port = endpoint.rpartition("://")[2].rstrip("/").partition(":")
            # "0:2379" is common shorthand for localhost; with more colons the host is an IPv6 address.
            if host.isdigit() and ":" not in port and not (host == "0" and port):
                raise ValueError(
                    f'endpoint {endpoint!r} has a number for a host: write "host:port", '
                    f'for example "127.0.0.1:{port or host}"'
                )
            endpoints.append(endpoint)
    return endpoints
