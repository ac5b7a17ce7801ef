"""The identity of a member that has no log yet: a founder of a new cluster, or one that joins a running cluster.

All founding members are started with the same ``--initial-cluster``. From it they compute the same ids and the same
first log entries without a word between them. Two mistakes could make a second cluster, or let a member vote twice in
one term. They are refused here as far as other members can be asked:

- a member that lost its data founds again (it does not know any more how it has voted);
- members are given different lists.

A member that joins has been added to the cluster before (``member add``), and learns its id from the others, by its
peer URLs. What the others say is a :class:`ClusterView`; who asks them is not this module's business. Once there is a
log nothing here counts any more: the flags that found a cluster are then ignored, as in etcd.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import orjson

from kvserver.config import Config
from kvserver.errors import ConfigError
from kvserver.node.core.membership import Member, cluster_id_of, member_id_of

log = logging.getLogger("kvserver.node.start.founding")


class ClusterView(NamedTuple):
    """A running cluster as one of its members described it."""

    cluster_id: int
    members: tuple[Member, ...]


@dataclass(frozen=True, slots=True)
class Identity:
    """Who a member is: worked out once, before its log is made, and written at the head of every log segment.

    Attributes:
        cluster_id: the cluster's id.
        member_id: its own.
        founders: the members that the log begins with; none for a member that joined, whose log comes from the leader.
        snapshot: index and term of the snapshot that the log begins after, if the cluster began with one.
    """

    cluster_id: int
    member_id: int
    founders: tuple[Member, ...] = ()
    snapshot: tuple[int, int] | None = None


def encode_members(members: Iterable[Member]) -> bytes:
    """Return the members as the peer port lists them under ``/members``: etcd's JSON."""
    return orjson.dumps(
        [
            {
                "id": member.member_id,
                "peerURLs": member.peer_urls,
                **({"isLearner": True} if member.is_learner else {}),
                **({"name": member.name} if member.name else {}),
                **({"clientURLs": member.client_urls} if member.client_urls else {}),
            }
            for member in members
        ]
    )


def decode_view(body: bytes, cluster_id: str) -> ClusterView:
    """Read the answer to ``/members``.

    Args:
        body: the JSON.
        cluster_id: the header ``X-Etcd-Cluster-ID``, hexadecimal.

    Raises:
        ValueError: it is not such an answer, or lists nobody: who answered has not begun yet.
    """
    try:
        members = tuple(
            Member(
                int(item["id"]),
                tuple(map(str, item["peerURLs"])),
                str(item.get("name", "")),
                tuple(map(str, item.get("clientURLs") or ())),
                bool(item.get("isLearner", False)),
            )
            for item in orjson.loads(body)
        )
        view = ClusterView(int(cluster_id, 16), members)
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise ValueError(f"not a list of members: {error!r}") from error
    if not members:
        raise ValueError("a cluster without members")
    return view


def whom_to_ask(config: Config) -> tuple[str, ...]:
    """Return the peer URLs of the other members that ``--initial-cluster`` names, to ask them before beginning."""
    return tuple(sorted(url for name, urls in config.initial_members.items() if name != config.name for url in urls))


def is_expected(config: Config, view: ClusterView) -> bool:
    """Return whether a running cluster has a place for a member that joins.

    Not yet is possible: whoever was asked may learn of the ``member add`` a moment later than who carried it out.
    """
    own = set(config.initial_members.get(config.name, ()))
    return any(set(member.peer_urls) == own for member in view.members)


def found(config: Config, view: ClusterView | None, content: bytes = b"") -> Identity:
    """Work out who a member without a log is.

    Args:
        config: its configuration.
        view: what the first of the others that answered said; None if nobody did.
        content: what identifies the data that a new cluster begins with; empty if it begins with none.

    Raises:
        ConfigError: the flags do not found a cluster, or do not fit the one that runs.
    """
    listed = f"initial cluster {config.initial_cluster}"
    own = config.initial_members.get(config.name)
    if own is None:
        raise ConfigError(
            f'couldn\'t find local name "{config.name}" in the {listed}; add it to --initial-cluster or set --name'
        )
    urls = [url for urls in config.initial_members.values() for url in urls]
    if len(set(urls)) < len(urls):
        raise ConfigError(f"{listed} has duplicate url; give each member its own")
    if config.initial_cluster_state == "existing":
        return _join(config, view)
    _check_advertised(config, own)
    return _begin(config, view, content)


def _check_advertised(config: Config, own: tuple[str, ...]) -> None:
    advertised = config.initial_advertise_peer_urls
    if missing := sorted(set(own) - set(advertised)):
        listed = ",".join(f"{config.name}={url}" for url in missing)
        raise ConfigError(
            f"--initial-cluster has {listed} but missing from --initial-advertise-peer-urls={','.join(advertised)}; "
            "both must name the same URLs"
        )
    if missing := sorted(set(advertised) - set(own)):
        listed = ",".join(f"{config.name}={url}" for url in own)
        raise ConfigError(
            f"--initial-advertise-peer-urls has {','.join(missing)} but missing from --initial-cluster={listed}; both "
            "must name the same URLs"
        )


def _begin(config: Config, view: ClusterView | None, content: bytes) -> Identity:
    """Found a new cluster together with the others that the flags name."""
    token = config.initial_cluster_token
    founders = sorted(
        (Member(member_id_of(urls, token), tuple(sorted(urls)), name) for name, urls in config.initial_members.items()),
        key=lambda member: member.member_id,
    )
    cluster_id = cluster_id_of((member.member_id for member in founders), content)
    member_id = next(member.member_id for member in founders if member.name == config.name)
    if content and view is not None and view.cluster_id != cluster_id:
        log.warning(
            "a member of cluster %x runs at one of the addresses of --initial-cluster; it has other data than the "
            "snapshot, and is kept out of this new cluster %x until it begins with the snapshot too",
            view.cluster_id,
            cluster_id,
        )
        view = None
    if view is not None:
        if view.cluster_id != cluster_id:
            raise ConfigError(
                f"cluster ID mismatch: the members of --initial-cluster={config.initial_cluster} that run already "
                f"belong to cluster {view.cluster_id:x}, these flags found cluster {cluster_id:x}; give all founding "
                "members the same --initial-cluster and --initial-cluster-token, or join the running cluster with "
                "'member add' and --initial-cluster-state=existing"
            )
        known = next((member for member in view.members if member.member_id == member_id), None)
        if known is not None and known.client_urls:
            raise ConfigError(_bootstrapped(config, member_id))
        if known is None:
            raise ConfigError(
                f"member {member_id:x} has been removed from the running cluster {cluster_id:x}; to come back, add it "
                "with 'member add' and start it with --initial-cluster-state=existing"
            )
    return Identity(cluster_id, member_id, tuple(founders))


def _bootstrapped(config: Config, member_id: int) -> str:
    return (
        f"member {member_id:x} has already been bootstrapped, but its data is not in --data-dir={config.data_path}; if "
        "the data is lost, replace the member: 'member remove', 'member add', then start it with "
        "--initial-cluster-state=existing"
    )


def _join(config: Config, view: ClusterView | None) -> Identity:
    """Take the place in a running cluster that ``member add`` made."""
    if view is None:
        others = ", ".join(whom_to_ask(config)) or "none; --initial-cluster has to name the running members as well"
        raise ConfigError(
            f"cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs "
            f"({others}); --initial-cluster-state=existing needs a running member"
        )
    own = set(config.initial_members[config.name])
    member = next((member for member in view.members if set(member.peer_urls) == own), None)
    if member is None:
        running = ", ".join(f"{member.member_id:x}={','.join(member.peer_urls)}" for member in view.members)
        raise ConfigError(
            f"--initial-cluster={config.initial_cluster}: the running cluster {view.cluster_id:x} has no member with "
            f"the peer URLs {','.join(sorted(own))}; add it first with 'member add' (members: {running})"
        )
    if member.client_urls:
        raise ConfigError(_bootstrapped(config, member.member_id))
    return Identity(view.cluster_id, member.member_id)


def check_place(config: Config, member_id: int, members: Sequence[Member], *, may_swap: bool = False) -> None:
    """Refuse a member that was given the data directory of another one.

    Args:
        config: its configuration.
        member_id: whose directory it is.
        members: the cluster's, as the directory knows them.
        may_swap: whether a member that keeps its name may take another's address, as in a cluster with a token.

    Raises:
        ConfigError: the flags are another member's; two members with one id would break the cluster.
    """
    advertised = set(config.initial_advertise_peer_urls)
    own = next((member for member in members if member.member_id == member_id), None)
    if own is None or not advertised.isdisjoint(own.peer_urls) or (may_swap and config.name == own.name):
        return
    other = next((member for member in members if not advertised.isdisjoint(member.peer_urls)), None)
    if other is not None:
        raise ConfigError(
            f"--data-dir={config.data_path} holds the data of member {member_id:x} ({own.name or 'not named yet'}, "
            f"{','.join(own.peer_urls)}), but --initial-advertise-peer-urls={','.join(sorted(advertised))} is that of "
            f"member {other.member_id:x} ({other.name or 'not named yet'}); start each member on its own directory"
        )
