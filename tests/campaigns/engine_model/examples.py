"""Short scripts that each aim at one race or one failed request, by scenario.

Random scripts may need hundreds of seeds to reach one of them.
"""

from __future__ import annotations

from tests.campaigns.engine_model import config, discovery, locks
from tests.campaigns.engine_model.pubsub import script as pubsub
from tests.campaigns.engine_model.script import (
    DelayEvents,
    DelayWatches,
    Deploy,
    Drain,
    FailRequests,
    LateWrite,
    Script,
)

LOCKS = {
    "a waiter reads the queue again while the semaphore is full": Script(
        0, locks.Release(limit=2), (locks.Call(0, 2, seconds=locks.LONG_SECONDS), locks.Call(0.1))
    ),
    "a request fails when a term with an attached key ends": Script(
        0, locks.Release(), (locks.Write(0), FailRequests(0.5, outcome="dropped"), locks.EndTerm(0.5, "raise"))
    ),
    "a guarded write arrives after the lease has ended": Script(
        0, locks.Release(), (locks.Call(0), LateWrite(0.1), locks.Write(0.2)), workers=2
    ),
}

PUBSUB = {
    f"a commit arrives {when} the takeover": Script(
        0, pubsub.Release(), (LateWrite(1, lag=lag), pubsub.Publish(1, is_foreign=True)), workers=2
    )
    for when, lag in (("before", 0), ("after", 1))
}

DISCOVERY = {
    "the write that restores a deleted record fails": Script(
        0, discovery.Release(), (FailRequests(1, skip=1), discovery.Tamper(1))
    ),
    "a record is deleted before its watch exists": Script(
        0, discovery.Release(), (DelayWatches(0), Drain(0), discovery.Tamper(1.2))
    ),
    "an ejected instance is removed and returns": Script(
        0, discovery.Release(), (discovery.FailCalls(0), discovery.Tamper(1))
    ),
}

CONFIG = {
    "the end of a rollout arrives before the promoted document": Script(
        0,
        config.Release(),
        (
            config.Stage(0),
            DelayEvents(0.5, seconds=0.3),
            config.Promote(0.5),
            config.Stage(1, 5),
            DelayEvents(1.5, seconds=0.3, parity=1),
            config.Promote(1.5),
        ),
    ),
    "changes are coalesced behind a callback that hangs": Script(
        0,
        config.Release(),
        (config.Set(0, "db.timeout", config.HANGING_TIMEOUTS[0]), *(config.Set(n, "pool", n + 1) for n in (1, 2, 3))),
    ),
    "a change arrives during a reload": Script(
        0,
        config.Release(),
        (config.Set(0, "plans.pro", config.SLOW_PLAN), config.Set(0.2, "plans.pro", 10)),
        blocking=True,
    ),
    "a base is edited after a change that conflicts with it": Script(
        0,
        config.Release(has_base=True),
        (config.Set(1, "high", 50, base=True), config.Set(2, "low", 60), config.Set(3, "tags.base", 7, base=True)),
    ),
    "a process rejects a version while it stops": Script(
        0, config.Release(closes_slowly=True), (Deploy(1, config.Release(pool_max=100)), config.Publish(1.1, 50))
    ),
}

EXAMPLES = {"locks": LOCKS, "pubsub": PUBSUB, "discovery": DISCOVERY, "config": CONFIG}
