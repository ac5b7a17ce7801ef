"""The names that the workers and the checkers share. It imports nothing, because workers also run on 0.4.0."""

ASYNC, BLOCKING = STYLES = ("async", "blocking")

INTERRUPTED = "interrupted"
THREADS, GEVENT = INTERRUPT_STYLES = ("threads", "gevent")
"""The role and the styles of the workers whose calls are interrupted at random instants."""

OVERFILLED = "exclusion: overfilled"
"""How the violation begins if such a worker finds too many callers inside its semaphore."""

SERVICE = "shop"
"""The role of the ``Service`` processes, and the service's name."""

SHIP = "ship"
NOTIFY = "notify"
NEWS = "news"
"""Its task with exactly-once writes, its plain task, and the topic that it subscribes to."""

SERVICE_LEADER = "service-leader"
SERVICE_CRON = "service-cron"

EXCLUSIVE = ("lock", "shared", "nested", "leader", "cron", SERVICE_LEADER, SERVICE_CRON)
"""Activities with one holder at a time: a plain lock, a reentrant lock that tasks share, a lock on the session of
another lock, leaderships, and the runs of cron jobs."""

ORDERS, FILES = "orders", "files"
MAX_TRIES = {ORDERS: 1000, FILES: 3, SHIP: 1000}
"""The queues. Only a file can use up its attempts. Among the files are poison items, which kill their worker."""

HANDOFF, EVENTS = "handoff", "events"
"""The activity of a txn that writes state, enqueues an order and publishes an event; and the topic of the events."""

POISON = "poison"
REVIVED = "revived"
"""The activity of a write that succeeds only if a lost lock is kept alive by the lease of another lock."""
