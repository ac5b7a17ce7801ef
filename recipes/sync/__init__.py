"""The recipes for blocking code: the names, parameters and semantics of ``recipes``, without ``await``. ::

    from recipes.sync import Client, Lock, Put

    with Client("127.0.0.1:2379") as kv:
        with Lock(kv, "jobs/nightly", ttl=10) as held:
            kv.txn(when=[held.guard()], then=[Put("result", "done")])

One thread a process does the work, whatever number of threads call; leases stay alive while the caller blocks. Every
object may be used from any thread, and clients in a forked child too (gunicorn, celery). Ctrl-C ends a call that waits,
and leaves no key and no lease behind.

One thing differs, since a thread cannot be stopped from outside: the body of ``with`` goes on when what it holds is
lost. ``held.lost`` tells, ``held.guard()`` protects, and the end of the body raises
:class:`~recipes.errors.SessionLostError`.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from recipes import (
        AcquireTimeoutError,
        AcquireUnavailableError,
        Action,
        Audience,
        CacheChange,
        ClientError,
        CompactedError,
        Compare,
        ConfigConflictError,
        ConfigInvalidError,
        ConfigRefusal,
        ConfigVersion,
        CreateRevision,
        DeadLetter,
        DeadlineExceededError,
        Delete,
        DeleteResult,
        Ejection,
        Fire,
        ForkedError,
        Get,
        Instance,
        InstanceChange,
        InUseError,
        JobFailedError,
        KeyValue,
        Leader,
        Lease,
        LeaseNotFoundError,
        LeastOutstanding,
        Member,
        MemberChange,
        Message,
        ModRevision,
        NoInstanceError,
        NoResultError,
        NotHeldError,
        NotLeaderError,
        OutcomeUnknownError,
        Outliers,
        Progress,
        Put,
        PutResult,
        QueueFullError,
        QueueItem,
        QueueStats,
        RangeResult,
        RecipeError,
        RegistrationState,
        Rendezvous,
        Resync,
        RoundRobin,
        SchemaReport,
        SessionLostError,
        SessionState,
        SizeConflictError,
        StagedRelease,
        Status,
        StoreReplacedError,
        Strategy,
        Tls,
        TwoChoices,
        Txn,
        TxnResult,
        UnavailableError,
        UnfinishedError,
        Value,
        Version,
        WaitTimeoutError,
        WatchEvent,
        WeightedRandom,
        ZoneFirst,
    )
    from recipes.sync.acquirable import Acquirable
    from recipes.sync.barrier import Barrier
    from recipes.sync.bridge import Event
    from recipes.sync.cache import Cache, CacheView, Changes
    from recipes.sync.client import Client
    from recipes.sync.consumer import Consumer
    from recipes.sync.counter import Counter
    from recipes.sync.cron import Cron
    from recipes.sync.discovery import Discovery
    from recipes.sync.doublebarrier import DoubleBarrier, Participation
    from recipes.sync.election import Election, Leadership
    from recipes.sync.group import Group, GroupView, MemberChanges, Membership
    from recipes.sync.groupsubscriber import Delivery, GroupSubscriber
    from recipes.sync.holding import Held
    from recipes.sync.hot import HotConfig
    from recipes.sync.idsequence import IdSequence
    from recipes.sync.job import Job
    from recipes.sync.latch import CountDownLatch
    from recipes.sync.lifecycle import Openable, Reader
    from recipes.sync.lock import HeldLock, Lock
    from recipes.sync.multilock import HeldLocks, MultiLock
    from recipes.sync.once import Once
    from recipes.sync.partitioner import Partition, Partitioner
    from recipes.sync.queue import Queue
    from recipes.sync.ratelimiter import RateLimiter
    from recipes.sync.registration import Registration
    from recipes.sync.registry import Registry
    from recipes.sync.rwlock import ReadWriteSide, RWLock
    from recipes.sync.semaphore import HeldPermit, Semaphore
    from recipes.sync.session import Session
    from recipes.sync.stm import STM, Transaction
    from recipes.sync.store import ConfigStore
    from recipes.sync.subscriber import Subscriber
    from recipes.sync.topic import Topic
    from recipes.sync.watcher import Watcher
    from recipes.sync.work import Work, Worker, WorkJob, WorkView
__all__ = [
    "STM",
    "Acquirable",
    "AcquireTimeoutError",
    "AcquireUnavailableError",
    "Action",
    "Audience",
    "Barrier",
    "Cache",
    "CacheChange",
    "CacheView",
    "Changes",
    "Client",
    "ClientError",
    "CompactedError",
    "Compare",
    "ConfigConflictError",
    "ConfigInvalidError",
    "ConfigRefusal",
    "ConfigStore",
    "ConfigVersion",
    "Consumer",
    "CountDownLatch",
    "Counter",
    "CreateRevision",
    "Cron",
    "DeadLetter",
    "DeadlineExceededError",
    "Delete",
    "DeleteResult",
    "Delivery",
    "Discovery",
    "DoubleBarrier",
    "Ejection",
    "Election",
    "Event",
    "Fire",
    "ForkedError",
    "Get",
    "Group",
    "GroupSubscriber",
    "GroupView",
    "Held",
    "HeldLock",
    "HeldLocks",
    "HeldPermit",
    "HotConfig",
    "IdSequence",
    "InUseError",
    "Instance",
    "InstanceChange",
    "Job",
    "JobFailedError",
    "KeyValue",
    "Leader",
    "Leadership",
    "Lease",
    "LeaseNotFoundError",
    "LeastOutstanding",
    "Lock",
    "Member",
    "MemberChange",
    "MemberChanges",
    "Membership",
    "Message",
    "ModRevision",
    "MultiLock",
    "NoInstanceError",
    "NoResultError",
    "NotHeldError",
    "NotLeaderError",
    "Once",
    "Openable",
    "OutcomeUnknownError",
    "Outliers",
    "Participation",
    "Partition",
    "Partitioner",
    "Progress",
    "Put",
    "PutResult",
    "Queue",
    "QueueFullError",
    "QueueItem",
    "QueueStats",
    "RWLock",
    "RangeResult",
    "RateLimiter",
    "ReadWriteSide",
    "Reader",
    "RecipeError",
    "Registration",
    "RegistrationState",
    "Registry",
    "Rendezvous",
    "Resync",
    "RoundRobin",
    "SchemaReport",
    "Semaphore",
    "Session",
    "SessionLostError",
    "SessionState",
    "SizeConflictError",
    "StagedRelease",
    "Status",
    "StoreReplacedError",
    "Strategy",
    "Subscriber",
    "Tls",
    "Topic",
    "Transaction",
    "TwoChoices",
    "Txn",
    "TxnResult",
    "UnavailableError",
    "UnfinishedError",
    "Value",
    "Version",
    "WaitTimeoutError",
    "WatchEvent",
    "Watcher",
    "WeightedRandom",
    "Work",
    "WorkJob",
    "WorkView",
    "Worker",
    "ZoneFirst",
]
_MODULES = {
    "Acquirable": "recipes.sync.acquirable",
    "Barrier": "recipes.sync.barrier",
    "Cache": "recipes.sync.cache",
    "CacheView": "recipes.sync.cache",
    "Changes": "recipes.sync.cache",
    "Client": "recipes.sync.client",
    "ConfigStore": "recipes.sync.store",
    "Consumer": "recipes.sync.consumer",
    "CountDownLatch": "recipes.sync.latch",
    "Counter": "recipes.sync.counter",
    "Cron": "recipes.sync.cron",
    "Delivery": "recipes.sync.groupsubscriber",
    "Discovery": "recipes.sync.discovery",
    "DoubleBarrier": "recipes.sync.doublebarrier",
    "Election": "recipes.sync.election",
    "Event": "recipes.sync.bridge",
    "Group": "recipes.sync.group",
    "GroupSubscriber": "recipes.sync.groupsubscriber",
    "GroupView": "recipes.sync.group",
    "Held": "recipes.sync.holding",
    "HeldLock": "recipes.sync.lock",
    "HeldLocks": "recipes.sync.multilock",
    "HeldPermit": "recipes.sync.semaphore",
    "HotConfig": "recipes.sync.hot",
    "IdSequence": "recipes.sync.idsequence",
    "Job": "recipes.sync.job",
    "Leadership": "recipes.sync.election",
    "Lock": "recipes.sync.lock",
    "MemberChanges": "recipes.sync.group",
    "Membership": "recipes.sync.group",
    "MultiLock": "recipes.sync.multilock",
    "Once": "recipes.sync.once",
    "Openable": "recipes.sync.lifecycle",
    "Participation": "recipes.sync.doublebarrier",
    "Partition": "recipes.sync.partitioner",
    "Partitioner": "recipes.sync.partitioner",
    "Queue": "recipes.sync.queue",
    "RWLock": "recipes.sync.rwlock",
    "RateLimiter": "recipes.sync.ratelimiter",
    "ReadWriteSide": "recipes.sync.rwlock",
    "Reader": "recipes.sync.lifecycle",
    "Registration": "recipes.sync.registration",
    "Registry": "recipes.sync.registry",
    "STM": "recipes.sync.stm",
    "Semaphore": "recipes.sync.semaphore",
    "Session": "recipes.sync.session",
    "Subscriber": "recipes.sync.subscriber",
    "Topic": "recipes.sync.topic",
    "Transaction": "recipes.sync.stm",
    "Watcher": "recipes.sync.watcher",
    "Work": "recipes.sync.work",
    "WorkJob": "recipes.sync.work",
    "WorkView": "recipes.sync.work",
    "Worker": "recipes.sync.work",
}
"""Where each blocking proxy is; every other name is the one of ``recipes``."""


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value: object = getattr(import_module(_MODULES.get(name, "recipes")), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
