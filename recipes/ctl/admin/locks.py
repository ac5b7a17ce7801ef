"""``locks`` and ``elections``: list holders and waiters.

A mutex and an election have the same key layout, so both commands list both, with different labels. Only ``locks``
lists semaphores and read-write locks.
"""

from __future__ import annotations

from recipes._runtime.denied_requests import if_permitted
from recipes._runtime.kvctl_command import kvctl_command
from recipes.client.client import Client
from recipes.client.txn import CreateRevision, Delete
from recipes.ctl.admin.namespaces import suggestions
from recipes.ctl.core.application import Record, connected, one_name, show
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.inventory.lock_holders import lock_states, split_name
from recipes.ctl.inventory.locks import Queue, queues
from recipes.service.keys import LEADERS


def locks(invocation: Invocation) -> None:
    """Print holders and waiters."""
    _run(invocation, "lock", "holds", "waits", "owner")


def elections(invocation: Invocation) -> None:
    """Print leaders and candidates."""
    _run(invocation, "election", "leads", "stands", "value")


def release(invocation: Invocation) -> None:
    """Print a lock's holder and delete its key. The lease is not revoked: other keys may be attached to it."""
    name = one_name(invocation, "lock")
    # If no lock is named, "release" is not a subcommand, so list the locks whose names start with "release".
    if name is None:
        command = kvctl_command("locks release", "NAME", namespace=invocation.flags.text("namespace"))
        invocation.eprint(f"to release a lock, specify its name: {command}")
        invocation.words.append("release")
        locks(invocation)
        return
    token = invocation.flags.number("token")

    async def free(client: Client) -> None:
        found, holding = await _read(client, f"{name}/")
        own = [queue for queue in found if name in (queue.name, split_name(queue.name)[0])]
        holders = [one for queue in own for one in queue.contenders if one.key in holding]
        if not holders:
            below = ", ".join(queue.name for queue in found if queue not in own)
            listing = kvctl_command("locks", namespace=client.namespace)
            hint = f"locks under it: {below}" if below else f"check the namespace, and the list: {listing}"
            raise CommandError(EXIT_ERROR, f"lock {name} is not held; {hint}")
        holder = next((one for one in holders if one.token == token), holders[0])
        invocation.line(f"{name} is held by {holder.value or holder.key} (token {holder.token})")
        invocation.stdout.flush()
        wanted = token or holder.token
        if not (await client.txn(when=[CreateRevision(holder.key) == wanted], then=[Delete(holder.key)])).succeeded:
            raise CommandError(EXIT_ERROR, f"lock {name} is not held with token {wanted}; nothing was released")
        invocation.line("released")

    connected(invocation, free)


async def _read(client: Client, prefix: str) -> tuple[list[Queue], set[str]]:
    """Return the wait queues under a prefix, and the keys of their holders."""
    found = await queues(client, prefix)
    # A prefix such as "db/write" covers only part of a read-write lock. Read the whole lock, because a writer may be
    # waiting for its readers.
    partial = {name for queue in found if not (name := f"{split_name(queue.name)[0]}/").startswith(prefix)}
    related = await queues(client, min(partial)) if partial else found
    return found, {one.key for state in await lock_states(client, related) for one in state.holders}


async def _leader_hints(client: Client, name: str) -> list[str]:
    """Suggest the elections ``leaders/SERVICE/NAME`` that have this service or name."""
    found = await if_permitted(queues(client, LEADERS), [])
    return suggestions(name, [queue.name for queue in found if f"/{name}/" in f"{queue.name}/"])


def _may_be_election(queue: Queue, prefix: str) -> bool:
    """Return False for the queue of a semaphore or a read-write lock, such as ``exports/permits`` or ``db/write``.

    An election may have such a name too. That is assumed for a service's leaders, and if the user has asked for it.
    """
    _, side = split_name(queue.name)
    return not side or queue.name.startswith(LEADERS) or queue.name == prefix


def _run(invocation: Invocation, what: str, first: str, others: str, value: str) -> None:
    prefix = one_name(invocation, "prefix") or ""

    async def read(client: Client) -> tuple[list[Queue], set[str]]:
        found, holding = await _read(client, prefix)
        if what == "election":
            found = [queue for queue in found if _may_be_election(queue, prefix)]
            holding = {queue.contenders[0].key for queue in found}
        if prefix and not found and what == "election" and invocation.printer().name != "json":
            for hint in await _leader_hints(client, prefix):
                invocation.eprint(hint)
        return found, holding

    found, holding = connected(invocation, read)
    records: list[Record] = [
        {
            what: queue.name,
            "state": first if contender.key in holding else others,
            value: contender.value,
            "token": contender.token,
            "seconds_left": contender.life.left,
            "key": contender.key,
        }
        for queue in found
        for contender in queue.contenders
    ]
    show(invocation, records, (what, "state", value, "token", "seconds_left"))
    may_list_locks = what == "election" and not prefix and any(not one.name.startswith(LEADERS) for one in found)
    if may_list_locks and invocation.printer().name != "json":
        command = kvctl_command("elections", LEADERS, namespace=invocation.flags.text("namespace"))
        invocation.eprint(
            f"note: a name outside {LEADERS} may be a lock, which has the same keys as an election; to list only the "
            f"elections of services, run: {command}"
        )
