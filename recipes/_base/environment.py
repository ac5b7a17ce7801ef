"""The settings that say how to reach the servers, as ``kvctl`` and ``Client`` alike find and split them.

``kvctl`` loads this module at each start, so it imports nothing.
"""

from __future__ import annotations

PREFIXES = ("KVCTL_", "ETCDCTL_")
"""What the names begin with; the first variable that is set and not empty counts."""


def variables_of(flag: str) -> tuple[str, ...]:
    """Return the variables that set a global flag of ``kvctl``, the one that counts first.

    >>> variables_of("dial-timeout")
    ('KVCTL_DIAL_TIMEOUT', 'ETCDCTL_DIAL_TIMEOUT')
    """
    return tuple(prefix + flag.upper().replace("-", "_") for prefix in PREFIXES)


def split_user(user: str, password: str) -> tuple[str, str | None]:
    """Return the name and the password of ``--user`` and ``--password``; None for a password that neither has.

    >>> split_user("ada:secret", ""), split_user("ada", "secret"), split_user("ada", "")
    (('ada', 'secret'), ('ada', 'secret'), ('ada', None))
    """
    if password:
        return user, password
    name, colon, password = user.partition(":")
    return name, password if colon else None


def split_endpoints(text: str) -> list[str]:
    """Return the addresses of a list with commas, spaces or both between them; a socket's path may hold spaces.

    >>> split_endpoints("a:1, b:2 c:3,unix:///my dir/socket")
    ['a:1', 'b:2', 'c:3', 'unix:///my dir/socket']

    Raises:
        ValueError: a number stands in the place of a host; the system would take 2379 for the address 0.0.9.75.
    """
    endpoints = []
    for part in map(str.strip, text.split(",")):
        if part.startswith(("unix://", "unixs://")):
            endpoints.append(part)
            continue
        for endpoint in part.split():
            host, _, port = endpoint.rpartition("://")[2].rstrip("/").partition(":")
            # "0:2379" is a known way to say "this machine"; with further colons the host is an IPv6 address.
            if host.isdigit() and ":" not in port and not (host == "0" and port):
                raise ValueError(
                    f'endpoint {endpoint!r} has a number for a host: write "host:port", '
                    f'for example "127.0.0.1:{port or host}"'
                )
            endpoints.append(endpoint)
    return endpoints
