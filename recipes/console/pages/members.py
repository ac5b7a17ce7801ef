"""The members of the cluster, and what operators do with them and their data."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from kvserver.proto import rpc_pb2
from recipes.client.maintenance import Alarm
from recipes.console.confirmation import ask
from recipes.console.formatting import count, readable
from recipes.console.monitor import INTERVAL_SECONDS
from recipes.console.request_context import Done, Page, Visit
from recipes.console.urls import RequestError
from recipes.errors import CompactedError

DEFRAGMENT_SECONDS_MAX = 300.0
"""How long a member may take to write its file anew."""


async def show(visit: Visit) -> Page:
    """Show the members and their data."""
    monitor = visit.monitor
    monitor.check()
    details = {
        "monitor": monitor,
        "newest_index": max((status.raft_index for status in monitor.statuses), default=0),
        "revision": max((status.revision for status in monitor.statuses), default=0),
    }
    return Page("members.html", "Members", details, every=INTERVAL_SECONDS)


async def change(visit: Visit) -> Page | Done:
    """Do what the form asks for."""
    step = _STEPS.get(visit.form.text("do"))
    if step is None:
        raise RequestError("Nothing says what is to be done.")
    answer = await step(visit)
    if isinstance(answer, Done):
        await visit.monitor.look_again()
    return answer


def _member(visit: Visit) -> tuple[int, str]:
    """Return the id and the name of the member that the form names."""
    text = visit.form.text("member")
    member = next((one.member for one in visit.monitor.readings if f"{one.member.id:x}" == text), None)
    if member is None:
        raise RequestError("There is no such member (any more).", 404)
    return member.id, visit.monitor.name_of(member.id)


async def _add(visit: Visit) -> Page | Done:
    name, urls = visit.form.text("name").strip(), visit.form.text("urls").replace(" ", "")
    if not name or not urls:
        raise RequestError("Give the new member a name, and say where the others will reach it.")
    added = await visit.kv.cluster.add_member(urls, learner="learner" in visit.form)
    await visit.monitor.look_again()
    others = [
        (one.name, url) for one in await visit.kv.cluster.members() if one.id != added.id for url in one.peer_urls
    ]
    cluster = ",".join(f"{other}={url}" for other, url in [*others, *((name, url) for url in added.peer_urls)])
    return Page("member_added.html", f"{readable(name)} is added", {"name": name, "urls": urls, "cluster": cluster})


async def _promote(visit: Visit) -> Page | Done:
    member, name = _member(visit)
    await visit.kv.cluster.promote_member(member)
    return Done(f"{readable(name)} has a vote now.", visit.link("/members"))


async def _remove(visit: Visit) -> Page | Done:
    member, name = _member(visit)
    question = ask(
        visit,
        f"Remove {readable(name)} from the cluster?",
        "It ends, and cannot come back with the data that it has: it would have to be added anew. "
        "The others go on as long as a majority of them runs.",
        button="Remove it",
        name=name,
    )
    if question is not None:
        return question
    await visit.kv.cluster.remove_member(member)
    return Done(f"{readable(name)} is removed.", visit.link("/members"))


async def _lead(visit: Visit) -> Page | Done:
    member, name = _member(visit)
    leader = visit.monitor.leader
    if leader is None:
        raise RequestError("The cluster has no leader now that could hand over.", 409)
    client = visit.monitor.client_of(leader.id)
    await client.rpc.maintenance.move_leader(rpc_pb2.MoveLeaderRequest(targetID=member))
    return Done(f"{readable(name)} leads now.", visit.link("/members"))


async def _defragment(visit: Visit) -> Page | Done:
    member, name = _member(visit)
    question = ask(
        visit,
        f"Defragment {readable(name)}?",
        "Its file is written anew without the empty parts. On genuine etcd this member answers nobody meanwhile, "
        "which takes seconds for each gigabyte. So do one member after the other, and the leader last.",
        button="Defragment it",
    )
    if question is not None:
        return question
    await visit.monitor.client_of(member).maintenance.defragment(timeout=DEFRAGMENT_SECONDS_MAX)
    return Done(f"{readable(name)} is defragmented.", visit.link("/members"))


async def _compact(visit: Visit) -> Page | Done:
    revision = visit.form.number("revision")
    if not revision:
        raise RequestError("Give the oldest revision that is to stay readable.")
    question = ask(
        visit,
        f"Forget all history before revision {count(revision)}?",
        "Older versions can no longer be shown, compared or put back. What is there now stays as it is.",
        button="Forget it",
    )
    if question is not None:
        return question
    try:
        await visit.kv.compact(revision)
    except CompactedError:
        return Done("That much was forgotten before.", visit.link("/members"))
    return Done(f"History begins at revision {count(revision)} now.", visit.link("/members"))


async def _disarm(visit: Visit) -> Page | Done:
    question = ask(
        visit,
        "End the alarms?",
        "Writes are taken again. If there is still no space, the alarm comes back with the next write.",
        button="End them",
    )
    if question is not None:
        return question
    for alarm in await visit.kv.maintenance.alarms():
        await visit.kv.maintenance.disarm(Alarm(alarm.member_id, alarm.kind))
    return Done("The alarms have ended.", visit.link("/members"))


_STEPS: dict[str, Callable[[Visit], Awaitable[Page | Done]]] = {
    "add": _add,
    "promote": _promote,
    "remove": _remove,
    "lead": _lead,
    "defragment": _defragment,
    "compact": _compact,
    "disarm": _disarm,
}
