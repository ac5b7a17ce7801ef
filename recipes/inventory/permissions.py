"""Which keys each recipe needs, so that a role for it can be made without knowing where it keeps what.

``kvctl role grant-recipe app lock jobs/`` grants what :func:`permissions` returns. A name that ends in ``/`` stands for
all names below it.
"""

from __future__ import annotations

from recipes.client.auth import Access, Permission
from recipes.client.key_ranges import to_bytes

READ: Access = "read"
ALL: Access = "readwrite"

_TOPIC = tuple(
    f"topics{part}/{{}}{end}"
    for part, end in (
        ("", "/"),
        (".floor", ""),
        (".buckets", "/"),
        (".groups", "/"),
        (".dead", "/"),
        (".dead.values", "/"),
    )
)

RECIPES: dict[str, tuple[tuple[Access, str], ...]] = {
    "lock": ((ALL, "{}/"),),
    "election": ((ALL, "{}/"),),
    "rwlock": ((ALL, "{}/"),),
    "semaphore": ((ALL, "{}/"),),
    "barrier": ((ALL, "{}"),),
    "doublebarrier": ((ALL, "{}/"),),
    "latch": ((ALL, "{}/"),),
    "counter": ((ALL, "{}"), (ALL, "{}/")),
    "cache": ((READ, "{}/"),),
    "once": ((ALL, "once/{}/"),),
    "cron": tuple(
        (ALL, pattern)
        for pattern in ("fires/{}/", "fires.last/{}", "fires.open/{}/", "fires.claims/{}/", "fires.workers/{}/")
    ),
    "queue": ((ALL, "queues/{}/"),),
    "work": tuple((ALL, pattern) for pattern in ("queues/{}/", "queues/{}@", "work/{}/", "work.results/{}/")),
    "topic": (*((ALL, pattern) for pattern in _TOPIC), (ALL, "topics.revived/{}/"), (ALL, "partitions/{}@")),
    "service": ((ALL, "services/{}/"),),
    "discovery": ((READ, "services/{}/"),),
    "group": ((ALL, "groups/{}/"),),
    "partitioner": ((ALL, "partitions/{}/"),),
    "ratelimiter": ((ALL, "limits/{}/"),),
    "config": ((READ, "{}"), (READ, "{}/"), (READ, "{}@staged"), (ALL, "{}@schema"), (ALL, "{}@refused/")),
    "config-editor": ((ALL, "{}"), (ALL, "{}/"), (ALL, "{}@")),
}
"""By recipe: how it uses keys, where ``{}`` is the name. A pattern that ends in ``/`` or ``@`` stands for a prefix."""


def permissions(recipe: str, name: str, *, namespace: str | bytes = "") -> tuple[Permission, ...]:
    """Return the permissions that a role needs for a recipe.

    >>> permissions("lock", "jobs/nightly")
    (Permission(access='readwrite', key=b'jobs/nightly/', range_end=b'jobs/nightly0'),)

    Args:
        recipe: One of :data:`RECIPES`.
        name: The name that the program gives it; all names below it when it ends in ``/``.
        namespace: That of the program's client.

    Raises:
        ValueError: There is no such recipe.
    """
    if recipe not in RECIPES:
        raise ValueError(f"recipe={recipe!r} is none of {', '.join(RECIPES)}")
    granted = []
    for access, pattern in RECIPES[recipe]:
        before, after = pattern.split("{}")
        key = to_bytes(namespace) + f"{before}{name}{'' if name.endswith('/') else after}".encode()
        end = key[:-1] + bytes((key[-1] + 1,)) if key.endswith((b"/", b"@")) else b""
        granted.append(Permission(access, key, end))
    return tuple(dict.fromkeys(granted))
