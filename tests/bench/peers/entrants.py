"""What is measured: each product's commands, and the pairs that the tables compare."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple


class Product(NamedTuple):
    """An application in ``apps``, its store, and the backlog that outlasts a run of its fastest workers."""

    app: str
    store: str
    backlog: int


KVSERVER = Product("on_recipes", "kvserver", 30_000)
EMBEDDED = Product("on_recipes", "embedded", 30_000)
DRAMATIQ = Product("on_dramatiq", "redis", 12_000)
CELERY = Product("on_celery", "redis", 6_000)
HUEY = Product("on_huey", "sqlite", 9_000)
REDIS_PY = Product("on_redis_py", "redis", 0)

WORKER_SECONDS = 1.5
CLIENT_SECONDS = 0.7
TASK_SECONDS = 0.02


@dataclass(frozen=True, slots=True)
class Entrant:
    """One way to run a product.

    Attributes:
        product: The product.
        command: Its command, which is looked up beside the interpreter.
        copies: How many times the command is started.
        processes: How many processes must be counting before the measurement begins.
        seconds: The length of the measurement.
        has_backlog: Whether the store starts with the product's backlog.
        task_seconds: How long a task sleeps.
        environment: Further variables.
        is_released: Whether the library is that of the last release.
    """

    product: Product
    command: str
    copies: int = 1
    processes: int = 2
    seconds: float = WORKER_SECONDS
    has_backlog: bool = True
    task_seconds: float = 0.0
    environment: Mapping[str, str] = field(default_factory=dict)
    is_released: bool = False


def client(product: Product, function: str, processes: int = 1) -> Entrant:
    """Return the entrant whose processes each repeat a function of the product's application."""
    command = f"python -m client {product.app} {function}"
    return Entrant(product, command, processes, processes, CLIENT_SECONDS, has_backlog=function == "get")


_OURS = Entrant(KVSERVER, "kvctl serve on_recipes:svc", copies=2)
_DRAMATIQ = Entrant(DRAMATIQ, "dramatiq on_dramatiq --processes 2")
_DRAMATIQ_TUNED = replace(_DRAMATIQ, environment={"dramatiq_queue_prefetch": "256"})
_CELERY = "celery -A on_celery worker"
_CELERY_TUNED = "--pool solo --prefetch-multiplier 256 --without-gossip --without-mingle --without-heartbeat"

ENTRANTS = {
    "empty": _OURS,
    "empty, Dramatiq": _DRAMATIQ,
    "empty, Dramatiq tuned": _DRAMATIQ_TUNED,
    "empty, released": replace(_OURS, is_released=True),
    "empty, Celery": Entrant(CELERY, f"{_CELERY} --concurrency 2"),
    "empty, Celery tuned": Entrant(CELERY, f"{_CELERY} {_CELERY_TUNED}", copies=2),
    "empty, embedded": replace(_OURS, product=EMBEDDED),
    "empty, Huey": Entrant(HUEY, "huey_consumer on_huey.huey", processes=1),
    "empty, Huey tuned": Entrant(HUEY, "huey_consumer on_huey.huey --quiet", processes=1),
    "20 ms": replace(_OURS, task_seconds=TASK_SECONDS),
    "20 ms, Dramatiq": replace(_DRAMATIQ, task_seconds=TASK_SECONDS),
    "20 ms, eight slots": replace(_OURS, command=f"{_OURS.command} --task-concurrency 8", task_seconds=TASK_SECONDS),
    "20 ms, Dramatiq tuned": replace(_DRAMATIQ_TUNED, task_seconds=TASK_SECONDS),
    "enqueue": client(KVSERVER, "enqueue"),
    "enqueue, Dramatiq": client(DRAMATIQ, "enqueue"),
    "enqueue_many": client(KVSERVER, "enqueue_many"),
    "enqueue, Celery": client(CELERY, "enqueue"),
    "enqueue, embedded": client(EMBEDDED, "enqueue"),
    "enqueue, Huey": client(HUEY, "enqueue"),
    "lock": client(KVSERVER, "lock"),
    "lock, redis-py": client(REDIS_PY, "lock"),
    "lock, released": replace(client(KVSERVER, "lock"), is_released=True),
    "contended lock": client(KVSERVER, "hold_lock", 4),
    # Start measuring once one process is counting, because the others may wait seconds for the lock.
    "contended lock, redis-py": replace(client(REDIS_PY, "hold_lock", 4), processes=1),
    "contended lock, redis-py tuned": client(REDIS_PY, "hold_lock_polling_often", 4),
    "get": client(KVSERVER, "get"),
    "get, redis-py": client(REDIS_PY, "get"),
}
"""By name, in the order of a round. Those that are compared run close together."""


class Row(NamedTuple):
    """A line of the table: two entrants by name, and their labels."""

    workload: str
    ours: str
    peer: str
    theirs: str


_EMPTY = "empty tasks, two workers"
_EMBEDDED = "empty tasks, `embedded:`, two workers against one"
_CONTENDED = "one lock, four processes, held 2 ms"

ROWS = (
    Row(_EMPTY, "empty", "Dramatiq", "empty, Dramatiq"),
    Row(_EMPTY, "empty", "Dramatiq, tuned", "empty, Dramatiq tuned"),
    Row(_EMPTY, "empty", "Celery", "empty, Celery"),
    Row(_EMPTY, "empty", "Celery, tuned", "empty, Celery tuned"),
    Row(_EMBEDDED, "empty, embedded", "Huey", "empty, Huey"),
    Row(_EMBEDDED, "empty, embedded", "Huey, tuned", "empty, Huey tuned"),
    Row("20 ms tasks, two workers", "20 ms", "Dramatiq", "20 ms, Dramatiq"),
    Row("20 ms tasks, `--task-concurrency 8`", "20 ms, eight slots", "Dramatiq, tuned", "20 ms, Dramatiq tuned"),
    Row("`enqueue`, one thread", "enqueue", "Dramatiq", "enqueue, Dramatiq"),
    Row("`enqueue`, one thread", "enqueue", "Celery", "enqueue, Celery"),
    Row("`enqueue`, one thread, `embedded:`", "enqueue, embedded", "Huey", "enqueue, Huey"),
    Row("`enqueue_many` of 1,000, per call", "enqueue_many", "Dramatiq's `send`", "enqueue, Dramatiq"),
    Row("`with Lock`, one thread", "lock", "redis-py", "lock, redis-py"),
    Row(_CONTENDED, "contended lock", "redis-py", "contended lock, redis-py"),
    Row(_CONTENDED, "contended lock", "redis-py, tuned", "contended lock, redis-py tuned"),
    Row("`get`, one thread", "get", "redis-py", "get, redis-py"),
)

AGAINST_RELEASE = {_EMPTY: "empty", "`with Lock`, one thread": "lock"}
"""By label, the entrants that also run on the last release's library, under their name plus ``, released``."""
