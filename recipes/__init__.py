"""Coordination recipes for Python programs: sessions, locks, elections, service discovery, topics, live configuration.

They run on any etcd v3 cluster: a kvserver node or genuine etcd. Everything an application needs is exported here; each
recipe has a module of its own, loaded when it is first used. ::

    from recipes import Client, Lock, Put

    async with Client("127.0.0.1:2379") as kv:
        async with Lock(kv, "jobs/nightly", ttl=10) as held:
            await kv.txn(when=[held.guard()], then=[Put("result", "done")])
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from recipes._base.lifecycle import Openable, Reader
    from recipes._parts.holding import Held
    from recipes.acquirable import Acquirable
    from recipes.balancing import (
        Ejection,
        LeastOutstanding,
        Outliers,
        Rendezvous,
        RoundRobin,
        Strategy,
        TwoChoices,
        WeightedRandom,
        ZoneFirst,
    )
    from recipes.barrier import Barrier
    from recipes.cache import Cache, CacheChange, CacheView, Changes
    from recipes.client.client import Client
    from recipes.client.clock import SessionState
    from recipes.client.tls import Tls
    from recipes.client.txn import Compare, CreateRevision, Delete, Get, Lease, ModRevision, Put, Txn, Value, Version
    from recipes.client.types import DeleteResult, KeyValue, PutResult, RangeResult, TxnResult, WatchEvent
    from recipes.client.watcher import Watcher
    from recipes.config.hot import HotConfig
    from recipes.config.records import Action, Audience, ConfigVersion, StagedRelease
    from recipes.config.reports import ConfigRefusal
    from recipes.config.schema import SchemaReport
    from recipes.config.store import ConfigStore
    from recipes.counter import Counter
    from recipes.cron import Cron, Fire
    from recipes.discovery import Discovery, InstanceChange
    from recipes.doublebarrier import DoubleBarrier, Participation
    from recipes.election import Election, Leader, Leadership
    from recipes.errors import (
        AcquireTimeoutError,
        AcquireUnavailableError,
        ClientError,
        CompactedError,
        ConfigConflictError,
        ConfigInvalidError,
        DeadlineExceededError,
        ForkedError,
        InUseError,
        JobFailedError,
        LeaseNotFoundError,
        NoInstanceError,
        NoResultError,
        NotHeldError,
        NotLeaderError,
        OutcomeUnknownError,
        QueueFullError,
        RecipeError,
        SessionLostError,
        SizeConflictError,
        StoreReplacedError,
        UnavailableError,
        UnfinishedError,
        WaitTimeoutError,
    )
    from recipes.group import Group, GroupView, Member, MemberChange, MemberChanges, Membership
    from recipes.groupsubscriber import Delivery, GroupSubscriber
    from recipes.groupsubscriber.deadletters import DeadLetter
    from recipes.idsequence import IdSequence
    from recipes.instance import Instance, Status
    from recipes.latch import CountDownLatch
    from recipes.lock import HeldLock, Lock
    from recipes.multilock import HeldLocks, MultiLock
    from recipes.once import Once
    from recipes.partitioner import Partition, Partitioner
    from recipes.queue import Queue, QueueStats
    from recipes.queue.consumer import Consumer
    from recipes.queue.job import Job, QueueItem
    from recipes.ratelimiter import RateLimiter
    from recipes.registration import Registration, RegistrationState
    from recipes.registry import Registry
    from recipes.rwlock import ReadWriteSide, RWLock
    from recipes.semaphore import HeldPermit, Semaphore
    from recipes.session import Session
    from recipes.stm import STM, Transaction
    from recipes.subscriber import Message, Resync, Subscriber
    from recipes.topic import Topic
    from recipes.work import Progress, Work, Worker, WorkJob, WorkView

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
    "Acquirable": "recipes.acquirable",
    "AcquireTimeoutError": "recipes.errors",
    "AcquireUnavailableError": "recipes.errors",
    "Action": "recipes.config.records",
    "Audience": "recipes.config.records",
    "Barrier": "recipes.barrier",
    "Cache": "recipes.cache",
    "CacheChange": "recipes.cache",
    "CacheView": "recipes.cache",
    "Changes": "recipes.cache",
    "Client": "recipes.client.client",
    "ClientError": "recipes.errors",
    "CompactedError": "recipes.errors",
    "Compare": "recipes.client.txn",
    "ConfigConflictError": "recipes.errors",
    "ConfigInvalidError": "recipes.errors",
    "ConfigRefusal": "recipes.config.reports",
    "ConfigStore": "recipes.config.store",
    "ConfigVersion": "recipes.config.records",
    "Consumer": "recipes.queue.consumer",
    "CountDownLatch": "recipes.latch",
    "Counter": "recipes.counter",
    "CreateRevision": "recipes.client.txn",
    "Cron": "recipes.cron",
    "DeadLetter": "recipes.groupsubscriber.deadletters",
    "DeadlineExceededError": "recipes.errors",
    "Delete": "recipes.client.txn",
    "DeleteResult": "recipes.client.types",
    "Delivery": "recipes.groupsubscriber",
    "Discovery": "recipes.discovery",
    "DoubleBarrier": "recipes.doublebarrier",
    "Ejection": "recipes.balancing",
    "Election": "recipes.election",
    "Fire": "recipes.cron",
    "ForkedError": "recipes.errors",
    "Get": "recipes.client.txn",
    "Group": "recipes.group",
    "GroupSubscriber": "recipes.groupsubscriber",
    "GroupView": "recipes.group",
    "Held": "recipes._parts.holding",
    "HeldLock": "recipes.lock",
    "HeldLocks": "recipes.multilock",
    "HeldPermit": "recipes.semaphore",
    "HotConfig": "recipes.config.hot",
    "IdSequence": "recipes.idsequence",
    "Instance": "recipes.instance",
    "InstanceChange": "recipes.discovery",
    "Job": "recipes.queue.job",
    "KeyValue": "recipes.client.types",
    "Leader": "recipes.election",
    "Leadership": "recipes.election",
    "Lease": "recipes.client.txn",
    "InUseError": "recipes.errors",
    "JobFailedError": "recipes.errors",
    "LeaseNotFoundError": "recipes.errors",
    "LeastOutstanding": "recipes.balancing",
    "Lock": "recipes.lock",
    "Member": "recipes.group",
    "MemberChange": "recipes.group",
    "MemberChanges": "recipes.group",
    "Membership": "recipes.group",
    "Message": "recipes.subscriber",
    "ModRevision": "recipes.client.txn",
    "MultiLock": "recipes.multilock",
    "NoInstanceError": "recipes.errors",
    "NoResultError": "recipes.errors",
    "NotHeldError": "recipes.errors",
    "NotLeaderError": "recipes.errors",
    "Once": "recipes.once",
    "Openable": "recipes._base.lifecycle",
    "OutcomeUnknownError": "recipes.errors",
    "Outliers": "recipes.balancing",
    "Participation": "recipes.doublebarrier",
    "Partition": "recipes.partitioner",
    "Partitioner": "recipes.partitioner",
    "Progress": "recipes.work",
    "Put": "recipes.client.txn",
    "PutResult": "recipes.client.types",
    "Queue": "recipes.queue",
    "QueueItem": "recipes.queue.job",
    "QueueStats": "recipes.queue",
    "RWLock": "recipes.rwlock",
    "RangeResult": "recipes.client.types",
    "RateLimiter": "recipes.ratelimiter",
    "ReadWriteSide": "recipes.rwlock",
    "QueueFullError": "recipes.errors",
    "Reader": "recipes._base.lifecycle",
    "RecipeError": "recipes.errors",
    "Registration": "recipes.registration",
    "RegistrationState": "recipes.registration",
    "Registry": "recipes.registry",
    "Rendezvous": "recipes.balancing",
    "Resync": "recipes.subscriber",
    "RoundRobin": "recipes.balancing",
    "STM": "recipes.stm",
    "SchemaReport": "recipes.config.schema",
    "Semaphore": "recipes.semaphore",
    "Session": "recipes.session",
    "SessionLostError": "recipes.errors",
    "SessionState": "recipes.client.clock",
    "SizeConflictError": "recipes.errors",
    "StagedRelease": "recipes.config.records",
    "Status": "recipes.instance",
    "StoreReplacedError": "recipes.errors",
    "Strategy": "recipes.balancing",
    "Subscriber": "recipes.subscriber",
    "Tls": "recipes.client.tls",
    "Topic": "recipes.topic",
    "Transaction": "recipes.stm",
    "TwoChoices": "recipes.balancing",
    "Txn": "recipes.client.txn",
    "TxnResult": "recipes.client.types",
    "UnavailableError": "recipes.errors",
    "UnfinishedError": "recipes.errors",
    "Value": "recipes.client.txn",
    "Version": "recipes.client.txn",
    "WaitTimeoutError": "recipes.errors",
    "WatchEvent": "recipes.client.types",
    "Watcher": "recipes.client.watcher",
    "WeightedRandom": "recipes.balancing",
    "Work": "recipes.work",
    "WorkJob": "recipes.work",
    "WorkView": "recipes.work",
    "Worker": "recipes.work",
    "ZoneFirst": "recipes.balancing",
}
"""Where each name is: ``kvctl`` starts fast because it loads the client alone."""


def __getattr__(name: str) -> object:
    module = _MODULES.get(name)
    if module is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value: object = getattr(import_module(module), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
