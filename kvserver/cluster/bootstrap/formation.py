"""The sans-I/O bootstrap protocol. A machine without a WAL waits, joins a cluster, or bootstraps one with its peers.

Machines only poll each other's :class:`MachineStatus`, in rounds. A round starts once the previous round's step is
durable, and ignores responses to earlier rounds. Bootstrapping is a two-phase commit:

1. Each machine publishes the IDs it *sees* at its addresses, once all respond and none knows of a cluster.
2. When all see the same IDs, the lowest ID promises a :class:`BootstrapProposal`. The others then promise it too.
3. When all have promised, the proposer starts. The others start when they see a machine that has started.

The proposer may withdraw its proposal until it starts. Any other promise holds until the proposer has withdrawn or lost
its disk, and every founder has confirmed that it has not started. An address list therefore never bootstraps a second
cluster while one of its machines has data from the first, or a binding promise.

Machines are compared by ID, never by address, because they may know each other under different names, and may move.
A founder that restarts with another name or URL may also be a clone of that founder. It therefore takes no step until
all its addresses have responded without a second machine of that ID, and takes a new ID if it turns out to be the copy.

Authentication, files and the clock are left to ``bootstrapper``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Self

import orjson

from kvserver.node.core.membership import Member
from kvserver.raft.config import Rng


class JsonValue:
    """Base class for dataclasses that are sent and stored as JSON. Unknown fields from later releases are ignored."""

    __slots__ = ()

    def encode(self) -> bytes:
        """Return the value as JSON."""
        return orjson.dumps(self)

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Decode the output of :meth:`encode`.

        Raises:
            ValueError: The data is malformed.
        """
        try:
            return cls.from_fields(orjson.loads(data))
        except (KeyError, TypeError, ValueError) as error:
            raise ValueError(f"not a {cls.__name__.lower()}: {error!r}") from error

    @classmethod
    def from_fields(cls, fields: Mapping[str, Any]) -> Self:
        """Build an instance from a parsed JSON object."""
        raise NotImplementedError


@dataclass(frozen=True, slots=True)
class Applicant(JsonValue):
    """A server with one data directory. ``id`` is random, is lost with the directory, and becomes the member ID."""

    id: int
    name: str
    peer_urls: tuple[str, ...]

    def __str__(self) -> str:
        return f"{self.name} ({','.join(self.peer_urls)})"

    @classmethod
    def from_fields(cls, fields: Mapping[str, Any]) -> Self:
        """Build an applicant from a parsed JSON object."""
        machine = cls(int(fields["id"]), str(fields["name"]), tuple(map(str, fields["peer_urls"])))
        if not (0 < machine.id < 1 << 64 and machine.name and machine.peer_urls):
            raise ValueError("a machine needs a 64-bit id, a name and a peer URL")
        return machine


@dataclass(frozen=True, slots=True)
class BootstrapProposal(JsonValue):
    """A proposed cluster: a fresh random cluster ID and the founders, sorted by ID. The first is the proposer."""

    cluster_id: int
    founders: tuple[Applicant, ...]

    def members(self) -> tuple[Member, ...]:
        """Return the cluster's initial members."""
        return tuple(Member(founder.id, founder.peer_urls, founder.name) for founder in self.founders)

    def has_moved(self, machine: Applicant) -> bool:
        """Return whether a machine has a founder's ID, but another name or URL."""
        return machine.id in _ids(self.founders) and machine not in self.founders

    @classmethod
    def from_fields(cls, fields: Mapping[str, Any]) -> Self:
        """Build a proposal from a parsed JSON object."""
        return cls(int(fields["cluster_id"]), tuple(map(Applicant.from_fields, fields["founders"])))


class BootstrapBlocker(StrEnum):
    """The reason why a machine may join a cluster but not bootstrap one."""

    NONE = ""
    OLD_TOKEN = "old token"
    FORMER_MEMBER = "former member"


@dataclass(frozen=True, slots=True)
class MachineStatus(JsonValue):
    """The status that a machine reports to machines looking for a cluster.

    Attributes:
        machine: The responding machine.
        sees: The sorted IDs of the machines at its ``--join`` addresses. The tuple is empty until the expected number
            of machines has responded.
        promise: The bootstrap proposal that it has agreed to, or has started with.
        cluster_id: The cluster whose data it has, or 0.
        hindrance: Why the machine cannot bootstrap. This field's name is part of the wire format.
        content: Identifies the backup that it would start from, or "".
        served: The IDs of its cluster's members that have served clients.
    """

    machine: Applicant
    sees: tuple[int, ...] = ()
    promise: BootstrapProposal | None = None
    cluster_id: int = 0
    hindrance: BootstrapBlocker = BootstrapBlocker.NONE
    content: str = ""
    served: tuple[int, ...] = ()

    @classmethod
    def from_fields(cls, fields: Mapping[str, Any]) -> Self:
        """Build a status from a parsed JSON object."""
        return cls(
            Applicant.from_fields(fields["machine"]),
            tuple(map(int, fields["sees"])),
            BootstrapProposal.from_fields(fields["promise"]) if fields["promise"] else None,
            int(fields["cluster_id"]),
            BootstrapBlocker(fields["hindrance"]),
            str(fields["content"]),
            tuple(map(int, fields["served"])),
        )


@dataclass(frozen=True, slots=True)
class Wait:
    """Step: wait for the next round. ``reason`` is shown to the operator."""

    reason: str


@dataclass(frozen=True, slots=True)
class Promise:
    """Step: persist this promise, replacing the previous one, then call :meth:`Formation.promised`."""

    proposal: BootstrapProposal | None


@dataclass(frozen=True, slots=True)
class Bootstrap:
    """Step: start as a founder. ``via`` lists the machines that have started; it is empty for the proposer."""

    proposal: BootstrapProposal
    via: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Join:
    """Step: request admission to the cluster whose members respond at ``via``."""

    cluster_id: int
    via: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class RenewId:
    """Step: take a new ID and start over, because the ID on the disk may belong to another machine."""


Responses = Mapping[str, MachineStatus | None]
"""One round's responses by address. None if there was no response or no proof of the token."""

_BLOCKER_REASONS = {
    BootstrapBlocker.OLD_TOKEN: "has a token that no longer allows bootstrapping",
    BootstrapBlocker.FORMER_MEMBER: "was a member of a cluster before",
}


class Formation:
    """The bootstrap state machine of one machine.

    Args:
        machine: This machine.
        size: The number of initial members.
        rng: Generates the cluster ID.
        promise: The promise stored in the data directory.
        content: Identifies the backup that a new cluster starts from, or "".
    """

    def __init__(
        self, machine: Applicant, size: int, rng: Rng, *, promise: BootstrapProposal | None = None, content: str = ""
    ) -> None:
        self._machine = machine
        self._size = size
        self._rng = rng
        self._promise = promise
        self._content = content
        self._seen: tuple[Applicant, ...] = ()
        self._blocker = BootstrapBlocker.NONE

    @staticmethod
    def may_keep_id(machine: Applicant, promise: BootstrapProposal | None) -> bool:
        """Return whether a starting machine may reuse the ID on its disk, which may come from a cloned image.

        Only a promise depends on the ID. Without one, a new ID is as safe as a new disk.
        """
        return promise is not None and machine.id in _ids(promise.founders)

    def standing(self) -> MachineStatus:
        """Return the status to report to other machines."""
        return MachineStatus(self._machine, _ids(self._seen), self._promise, 0, self._blocker, self._content)

    def promised(self, proposal: BootstrapProposal | None) -> None:
        """Record that a :class:`Promise` is durable."""
        self._promise = proposal

    def addresses_to_poll(self, addresses: Sequence[str]) -> tuple[str, ...]:
        """Return the addresses to poll next: those in ``--join`` and the URLs that founders advertise."""
        founders = self._seen + (self._promise.founders if self._promise else ())
        return tuple(dict.fromkeys([*addresses, *(url for founder in founders for url in founder.peer_urls)]))

    def decide(
        self, addresses: Sequence[str], answers: Responses, blocker: BootstrapBlocker = BootstrapBlocker.NONE
    ) -> Wait | Promise | Bootstrap | Join | RenewId:
        """Return the step to take after a round.

        Args:
            addresses: The ``--join`` addresses.
            answers: The responses from the addresses in :meth:`addresses_to_poll`.
            blocker: Why this machine cannot bootstrap now.
        """
        self._blocker = blocker
        self._seen = ()
        started = {address: one for address, one in answers.items() if one and one.cluster_id}
        if self._has_moved(started) and (check := self._rule_out_clone(addresses, answers, started)):
            return check
        if started:
            return self._follow(started)
        silent = [address for address in addresses if not answers.get(address)]
        if self._promise and (step := self._review(self._promise, answers, is_complete=not silent)):
            return step
        if silent:
            return Wait(f"no response from {', '.join(silent)}; bootstrapping needs all machines of --join")
        listed = {one.machine.id: one for address in addresses if (one := answers.get(address))}
        standings = [listed[machine_id] for machine_id in sorted(listed)]
        if reason := self._ineligibility(standings):
            return Wait(reason)
        self._seen = tuple(one.machine for one in standings)
        if reason := self._disagreement(standings) or self._unreachable(answers):
            return Wait(reason)
        return self._propose(standings) if self._seen[0] == self._machine else self._endorse(standings[0])

    def _has_moved(self, started: Mapping[str, MachineStatus]) -> bool:
        """Return whether a proposal knows this machine's ID under another name or URL."""
        proposals = [self._promise, *(one.promise for one in started.values())]
        return any(proposal.has_moved(self._machine) for proposal in proposals if proposal)

    def _rule_out_clone(
        self, addresses: Sequence[str], answers: Responses, started: Mapping[str, MachineStatus]
    ) -> Wait | RenewId | None:
        """Return the step for a founder that has moved, or None if no other machine can have its ID."""
        own = self._machine
        twins = [one for one in answers.values() if one and one.machine.id == own.id and one.machine != own]
        if any(map(self._yields_to, twins)):
            return RenewId()
        served = {member_id for one in started.values() for member_id in one.served}
        # Take a new ID if a member with this ID has already served clients. This machine lacks that member's log, so it
        # must not use the ID.
        if own.id in served:
            return RenewId()
        # A cluster has started without this ID among its founders, so this machine needs a new ID to join it.
        if started and not isinstance(self._follow(started), Bootstrap):
            return RenewId()
        listed = {one.machine for address in addresses if (one := answers.get(address))}
        is_complete = all(map(answers.get, addresses)) and len(listed) >= self._size and own in listed
        if is_complete and not twins:
            return RenewId() if self._has_proposed_to_none_of(listed) else None
        # The cluster already serves clients although this founding member never started, so the machine can take a new
        # ID and join as a new member.
        if served and not twins:
            return RenewId()
        return Wait(
            f"{own} has moved since it promised a cluster, or is a clone; it continues when --join lists it and all "
            "machines of --join respond with their own IDs"
        )

    def _has_proposed_to_none_of(self, machines: Iterable[Applicant]) -> bool:
        """Return whether this machine has proposed a cluster in which none of these other machines is a founder."""
        if self._promise is None:
            return False
        proposer, *others = _ids(self._promise.founders)
        return proposer == self._machine.id and set(others).isdisjoint(_ids(machines))

    def _yields_to(self, twin: MachineStatus) -> bool:
        """Return whether to give up this machine's ID to a clone that has it too. If both have moved, only one does."""
        twin_has_moved = twin.promise and twin.promise.has_moved(twin.machine)
        if twin.cluster_id or not twin_has_moved:
            return True
        return (twin.machine.peer_urls, twin.machine.name) < (self._machine.peer_urls, self._machine.name)

    def _follow(self, started: Mapping[str, MachineStatus]) -> Wait | Bootstrap | Join:
        """Return the step for entering an existing cluster."""
        for one in started.values():
            proposal = one.promise
            if proposal and proposal.cluster_id == one.cluster_id and self._machine.id in _ids(proposal.founders):
                return Bootstrap(
                    proposal, tuple(at for at, other in started.items() if other.cluster_id == one.cluster_id)
                )
        clusters = {one.cluster_id: address for address, one in started.items()}
        if len(clusters) > 1:
            found = ", ".join(f"{cluster_id:x} at {address}" for cluster_id, address in clusters.items())
            return Wait(f"--join leads to different clusters: {found}; list the machines of one")
        return Join(next(iter(clusters)), tuple(started))

    def _review(self, proposal: BootstrapProposal, answers: Responses, *, is_complete: bool) -> Wait | Promise | None:
        """Return the step that a promise requires when no responder has started, or None to continue.

        Unless the round ``is_complete``, a founder that seems to have moved may be the clone of a silent one.
        """
        responders = [one for one in answers.values() if one]
        present = {one.machine.id: one for one in responders if is_complete or not proposal.has_moved(one.machine)}
        absent = [founder for founder in proposal.founders if founder.id not in present]
        proposer = proposal.founders[0]
        if proposer.id == self._machine.id:
            ids = _ids(proposal.founders)
            is_void = any(present[one].sees not in ((), ids) for one in ids if one in present)
            is_void = is_void or any(answers.get(url) for founder in absent for url in founder.peer_urls)
            return Promise(None) if is_void else None
        if proposer.id in present:
            return None if present[proposer.id].promise == proposal else Promise(None)
        if silent := [founder for founder in absent if not _is_replaced(founder, answers)]:
            return Wait(f"no response from {_named(silent)}, which may have started the cluster that this one promised")
        return Promise(None)

    def _ineligibility(self, standings: Sequence[MachineStatus]) -> str:
        """Return why the responding machines cannot bootstrap a cluster, or "" if they can."""
        machines = [one.machine for one in standings]
        if len(machines) != self._size:
            return f"bootstrapping needs exactly {self._size} machines, but --join leads to {_named(machines)}"
        for machine, blocker in [
            (self._machine, self._blocker),
            *((one.machine, one.hindrance) for one in standings),
        ]:
            if blocker:
                return (
                    f"no machine of --join has data, and {machine} {_BLOCKER_REASONS[blocker]}. If there was a "
                    "cluster, it is lost: run 'kvserver restore BACKUP' on each machine. To start a new one, give all "
                    "machines empty data directories and a token from 'kvserver token create --new'"
                )
        if self._machine not in machines:
            return f"this machine is not in --join, and joins when {_named(machines)} have bootstrapped the cluster"
        if len({machine.name for machine in machines}) < len(machines):
            return f"two of {_named(machines)} have the same name; give each its own --name"
        if others := [one.machine for one in standings if one.content != self._content]:
            return (
                f"{_named(others)} would start with different data; give all machines the same backup and "
                "CAs, and their own certificates to all or none"
            )
        return ""

    def _disagreement(self, standings: Sequence[MachineStatus]) -> str:
        """Describe the machines that see a different set of founders, or return ""."""
        ids = _ids(self._seen)
        others = [one.machine for one in standings if one.sees != ids and one.machine != self._machine]
        return f"{_named(others)} cannot see the same machines yet; all need the same --join" if others else ""

    def _unreachable(self, answers: Responses) -> str:
        """Describe a founder that is unreachable at its advertised URL, or return ""."""
        for founder in self._seen:
            for url in founder.peer_urls:
                answer = answers.get(url)
                has_responded = answer is not None and answer.machine == founder
                if founder != self._machine and not has_responded:
                    return f"{founder.name} has not responded at {url}, its --initial-advertise-peer-urls"
        return ""

    def _propose(self, standings: Sequence[MachineStatus]) -> Wait | Promise | Bootstrap:
        """Return the step for the proposer, the machine with the lowest ID."""
        proposal = self._promise
        if proposal and proposal.founders[0].id != self._machine.id:
            return _bound(proposal)
        if proposal is None or proposal.founders != self._seen:
            return Promise(BootstrapProposal(self._rng.randrange(1, 1 << 64), self._seen))
        if missing := [one.machine for one in standings if one.promise != proposal]:
            return Wait(f"no promise yet from {_named(missing)}")
        return Bootstrap(proposal)

    def _endorse(self, proposer: MachineStatus) -> Wait | Promise:
        """Return the step for a founder other than the proposer."""
        if self._promise:
            return _bound(self._promise)
        if proposer.promise and proposer.promise.founders == self._seen:
            return Promise(proposer.promise)
        return Wait(f"no proposal yet from {proposer.machine}")


def _is_replaced(founder: Applicant, answers: Responses) -> bool:
    """Return whether another machine responds at a founder's URL or under its name: the founder has lost its ID."""
    others = {address: one.machine for address, one in answers.items() if one and one.machine.id != founder.id}
    return any(address in founder.peer_urls or other.name == founder.name for address, other in others.items())


def _bound(proposal: BootstrapProposal) -> Wait:
    return Wait(f"waiting for {proposal.founders[0]} to start the cluster that this machine promised")


def _ids(machines: Iterable[Applicant]) -> tuple[int, ...]:
    return tuple(machine.id for machine in machines)


def _named(machines: Iterable[Applicant]) -> str:
    return ", ".join(map(str, machines)) or "none"
