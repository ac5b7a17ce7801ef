"""The members page: membership changes and maintenance."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from kvserver.proto import rpc_pb2
from recipes.client.maintenance import Alarm
from recipes.ctl.console.confirmation import ask
from recipes.ctl.console.formatting import count, readable
from recipes.ctl.console.request_context import Done, Page, RequestContext
from recipes.ctl.console.urls import RequestError
from recipes.ctl.inventory.alerts.monitor import INTERVAL_SECONDS
from recipes.errors import CompactedError

DEFRAGMENT_SECONDS_MAX = 300.0
"""The timeout for defragmenting one member."""


async def show(ctx: RequestContext) -> Page:
    """Show the members and their data."""
    monitor = ctx.monitor
    monitor.check()
    details = {
        "monitor": monitor,
        "newest_index": max((status.raft_index for status in monitor.statuses), default=0),
        "revision": max((status.revision for status in monitor.statuses), default=0),
    }
    return Page("members.html", "Members", details, every=INTERVAL_SECONDS)


async def change(ctx: RequestContext) -> Page | Done:
    """Dispatch the form's action."""
    step = _STEPS.get(ctx.form.text("do"))
    if step is None:
        raise RequestError("Missing or unknown action.")
    answer = await step(ctx)
    if isinstance(answer, Done):
        await ctx.monitor.refresh()
    return answer


def _member(ctx: RequestContext) -> tuple[int, str]:
    """Return the id and the name of the member that the form names."""
    text = ctx.form.text("member")
    member = next((one.member for one in ctx.monitor.readings if f"{one.member.id:x}" == text), None)
    if member is None:
        raise RequestError("Member not found.", 404)
    return member.id, ctx.monitor.name_of(member.id)


async def _add(ctx: RequestContext) -> Page | Done:
    name, urls = ctx.form.text("name").strip(), ctx.form.text("urls").replace(" ", "")
    if not name or not urls:
        raise RequestError("Enter the new member's name and peer URLs.")
    added = await ctx.kv.cluster.add_member(urls, learner="learner" in ctx.form)
    await ctx.monitor.refresh()
    others = [(one.name, url) for one in await ctx.kv.cluster.members() if one.id != added.id for url in one.peer_urls]
    cluster = ",".join(f"{other}={url}" for other, url in [*others, *((name, url) for url in added.peer_urls)])
    details = {"name": name, "urls": urls, "cluster": cluster}
    return Page("member_added.html", f"Added {readable(name)}", details, is_result=True)


async def _promote(ctx: RequestContext) -> Page | Done:
    member, name = _member(ctx)
    await ctx.kv.cluster.promote_member(member)
    return Done(f"{readable(name)} is now a voting member.", ctx.link("/members"))


async def _remove(ctx: RequestContext) -> Page | Done:
    # The leader may have changed since the last poll.
    await ctx.monitor.refresh()
    member, name = _member(ctx)
    successor = _successor(ctx, member)
    question = ask(
        ctx,
        f"Remove {readable(name)} from the cluster?",
        "The member shuts down and cannot rejoin with its current data: you would have to add it again. The "
        "cluster stays available as long as a majority of the others is running."
        + (" This member is the leader, so it first transfers leadership to another one." if successor else ""),
        button="Remove it",
        name=name,
    )
    if question is not None:
        return question
    client = ctx.kv
    if successor:
        await _move_leader(ctx, member, successor)
        # Send the request to the new leader, because the removed member may stop before it has responded.
        client = ctx.monitor.client_of(successor)
    await client.cluster.remove_member(member)
    return Done(f"Removed {readable(name)}.", ctx.link("/members"))


def _successor(ctx: RequestContext, member: int) -> int:
    """Return the most up-to-date other voter if a member is the leader, and otherwise 0."""
    leader = ctx.monitor.leader
    if leader is None or leader.id != member:
        return 0
    others = [one for one in ctx.monitor.statuses if one.member_id != member and not one.is_learner]
    return max(others, key=lambda status: status.raft_index).member_id if others else 0


async def _move_leader(ctx: RequestContext, leader: int, target: int) -> None:
    await ctx.monitor.client_of(leader).rpc.maintenance.move_leader(rpc_pb2.MoveLeaderRequest(targetID=target))


async def _lead(ctx: RequestContext) -> Page | Done:
    member, name = _member(ctx)
    leader = ctx.monitor.leader
    if leader is None:
        raise RequestError("Cannot transfer leadership: the cluster has no leader.", 409)
    await _move_leader(ctx, leader.id, member)
    return Done(f"{readable(name)} is now the leader.", ctx.link("/members"))


async def _defragment(ctx: RequestContext) -> Page | Done:
    member, name = _member(ctx)
    question = ask(
        ctx,
        f"Defragment {readable(name)}?",
        "This rewrites the member's file without the unused space. On etcd the member is unavailable "
        "meanwhile, for seconds per gigabyte. Defragment one member at a time, and the leader last.",
        button="Defragment it",
    )
    if question is not None:
        return question
    await ctx.monitor.client_of(member).maintenance.defragment(timeout=DEFRAGMENT_SECONDS_MAX)
    return Done(f"Defragmented {readable(name)}.", ctx.link("/members"))


async def _compact(ctx: RequestContext) -> Page | Done:
    revision = ctx.form.number("revision")
    if not revision:
        raise RequestError("Enter the oldest revision to keep.")
    question = ask(
        ctx,
        f"Compact all history before revision {count(revision)}?",
        "Older versions can no longer be viewed, compared or restored. Current values are not affected.",
        button="Compact history",
    )
    if question is not None:
        return question
    try:
        await ctx.kv.compact(revision)
    except CompactedError:
        return Done("That revision is already compacted.", ctx.link("/members"))
    return Done(f"History now starts at revision {count(revision)}.", ctx.link("/members"))


async def _disarm(ctx: RequestContext) -> Page | Done:
    alarms = await ctx.kv.maintenance.alarms()
    question = ask(
        ctx,
        "Disarm the alarms?",
        "Writes are accepted again. If there is still no space, the next write raises the alarm again.",
        button="Disarm them",
        seen=" ".join(sorted(f"{alarm.member_id}:{alarm.kind}" for alarm in alarms)),
    )
    if question is not None:
        return question
    for alarm in alarms:
        await ctx.kv.maintenance.disarm(Alarm(alarm.member_id, alarm.kind))
    return Done("The alarms were disarmed.", ctx.link("/members"))


_STEPS: dict[str, Callable[[RequestContext], Awaitable[Page | Done]]] = {
    "add": _add,
    "promote": _promote,
    "remove": _remove,
    "lead": _lead,
    "defragment": _defragment,
    "compact": _compact,
    "disarm": _disarm,
}
