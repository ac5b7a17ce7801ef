"""The tables of the README and the manual. They quote the full tables in ``RESULTS.md``, and compute nothing."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tests.bench.case import BUSY_CORES
from tests.bench.markdown import cells, table

Places = dict[str, str]
"""The text of each full table and of each description of a machine, by the name of its marker."""

MACHINES = {
    "calls": "machine",
    "cluster": "cluster-machine",
    "cluster-secured": "cluster-machine",
    "coordination": "coordination-machine",
    "peers": "peer-machine",
}
"""The description of the run that each quoted table is from."""

_CLUSTER_COLUMNS = {"cluster": 3, "cluster-secured": 2}
"""The quoted columns: the route through a follower, and the figures with TLS and a role."""

ETCD = "etcd"
NATS = "NATS JetStream"
ZOOKEEPER = "ZooKeeper"


class Quote(NamedTuple):
    """A row of a full table, and the label under which a summary shows it."""

    label: str
    table: str
    row: str
    peer: str = ETCD
    unit: str = "/s"
    """Follows the figures of the table ``calls``. The other tables have their units in the cells."""


class Figures(NamedTuple):
    """What a quoted row says."""

    members: str
    ours: str
    theirs: str
    ratio: str


PUTS = Quote("puts from 100 connections", "calls", "put to every member, 100 connections")
LOCK = Quote("lock and release", "cluster", "lock and release")
SECURED_LOCK = Quote("lock and release, with TLS and users", "cluster-secured", "lock and release, through a follower")
SETTING = Quote("hot reload, with a single put", "cluster", "a setting to its reader")
DISCOVERY = Quote("a new instance to its reader", "coordination", "discovery: new instance to reader", ZOOKEEPER)
ELECTION = Quote("handovers of leadership", "coordination", "election: handovers", ZOOKEEPER)
PUBLISH = Quote("messages from one publisher", "coordination", "pub/sub: one publisher", NATS)
GROUP = Quote("a consumer group's backlog of 10,000", "coordination", "pub/sub: group, backlog of 10,000", NATS)
TASKS = Quote("empty tasks on two workers", "peers", "empty tasks, two workers", "Dramatiq, tuned")

HEADLINES = (PUTS, SECURED_LOCK, DISCOVERY, GROUP, TASKS)
"""The README's rows. They must include the one with TLS, and the one with our worst ratio."""

THREE_MEMBERS = (
    PUTS,
    Quote("cores that those puts kept busy", "calls", PUTS.row + BUSY_CORES, unit=""),
    Quote("reads from 100 connections", "calls", "range, 100 connections"),
    LOCK,
    Quote("campaign and resign", "cluster", "campaign and resign"),
    Quote("publish", "cluster", "publish"),
    SETTING,
    Quote("a new instance to its reader", "cluster", "a new instance to its reader"),
)

ONE_MEMBER = (
    DISCOVERY,
    ELECTION,
    Quote("hot reload, with a single put", "coordination", "hot reload: plain put", ZOOKEEPER),
    Quote("hot reload, with validation and history", "coordination", "hot reload: validation and history", ZOOKEEPER),
    PUBLISH,
    PUBLISH._replace(peer="Redis Streams"),
    Quote("messages from 50 publishers", "coordination", "pub/sub: 50 publishers", NATS),
    Quote("deliveries to 500 subscribers", "coordination", "pub/sub: fan-out to 500", NATS),
    GROUP,
    GROUP._replace(peer="FastStream on NATS"),
    Quote("a backlog of 100,000, with `batch=500`", "coordination", "pub/sub: group, batch=500, no keys", NATS),
    TASKS,
    Quote("`enqueue` from one thread", "peers", "`enqueue`, one thread", "Dramatiq"),
)


def _with_unit(figure: str) -> str:
    return figure if figure.endswith(" ms") else f"{figure}/s"


def _figures(quote: Quote, places: Places) -> Figures | None:
    """Return the figures of a quoted row, or None if it has not been measured."""
    for line in map(cells, places.get(quote.table, "").splitlines()):
        if line[:1] != [quote.row]:
            continue
        if quote.table == "calls":
            # The last three columns hold the figures for a cluster of three members.
            ours, theirs, ratio = line[-3:]
            return Figures("3", ours + quote.unit, theirs + quote.unit, ratio) if ours else None
        if quote.table in _CLUSTER_COLUMNS:
            ratio, ours, theirs = re.findall(r"[\d.]+", line[_CLUSTER_COLUMNS[quote.table]])
            return Figures("3", f"{ours} ms", f"{theirs} ms", ratio)
        _, peer, ours, theirs, ratio = line[:5]
        # Ignore the consumer type in the peer's name, because the table shows whichever of push and pull was faster.
        if re.sub(r", (push|pull).*", "", peer) == quote.peer:
            return Figures("1", _with_unit(ours), _with_unit(theirs), ratio)
    return None


def _version(quote: Quote, places: Places) -> str:
    """Return the version that a row was last measured with."""
    whole_run, *later_runs = places[MACHINES[quote.table]].split("\n\n")
    load = quote.row.removesuffix(BUSY_CORES)
    runs = [whole_run, *(run for run in later_runs if f'"{load}"' in run)]
    versions: list[str] = re.findall(r"kvserver\s+(\S+)\s+on\s+Python", runs[-1])
    return versions[0]


def _measured(quotes: Sequence[Quote], places: Places) -> Iterator[dict[str, str]]:
    """Yield the cells of each measured row, by the heading of their column."""
    for quote in quotes:
        if figures := _figures(quote, places):
            yield {
                "workload": quote.label,
                "members": figures.members,
                "kvserver": figures.ours,
                "compared with": quote.peer,
                "its result": figures.theirs,
                "ratio": figures.ratio,
                "version": _version(quote, places),
            }


def summaries(places: Places) -> Places:
    """Return the summaries by the name of their marker.

    A row that has not been measured is left out. So is a whole summary, until all its rows are of one version.
    """
    with_peers = ("workload", "kvserver", "compared with", "its result", "ratio")
    wanted = {
        "headlines": (HEADLINES, ("workload", "members", "kvserver", "compared with", "ratio")),
        "three-members": (THREE_MEMBERS, with_peers),
        "one-member": (ONE_MEMBER, with_peers),
    }
    found = {}
    for name, (quotes, head) in wanted.items():
        lines = list(_measured(quotes, places))
        versions = {line["version"] for line in lines}
        if len(versions) == 1:
            figures = table(head, [[line[column] for column in head] for line in lines])
            found[name] = f"{figures}\n\nThese figures are from version {versions.pop()}."
    return found
