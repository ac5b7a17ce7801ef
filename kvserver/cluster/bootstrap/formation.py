"""What a machine without a log does: wait, join a cluster, or found one with the others. A pure machine.

Machines only ask each other for their :class:`Standing`, in rounds. A round begins when the step of the round before is
durable, and takes no answer to an earlier one. Founding is a two-phase commit:

1. Each machine shows which ids it *sees* at its addresses, once all of them answer and none knows of a cluster.
2. When all see the same, the machine with the lowest id promises a :class:`Charter`. The others promise it too.
3. When all have promised, the proposer starts. The others start when they see a machine that has.

The proposer may take its charter back until it starts. Any other promise holds until the proposer has done so or lost
its disk, and every founder has said that it has not started. So no list founds a second cluster while a machine at one
of its addresses has data of the first, or a promise that holds.

Ids are compared, never addresses: machines know each other under different names. Proofs, files and the clock are the
shell's business.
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
    """A dataclass that is sent and stored as JSON. Fields that a later release adds are ignored."""

    __slots__ = ()

    def encode(self) -> bytes:
        """Return the value as JSON."""
        return orjson.dumps(self)

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Return the value that :meth:`encode` wrote.

        Raises:
            ValueError: the bytes are something else.
        """
        try:
            return cls.from_fields(orjson.loads(data))
        except (KeyError, TypeError, ValueError) as error:
            raise ValueError(f"not a {cls.__name__.lower()}: {error!r}") from error

    @classmethod
    def from_fields(cls, fields: Mapping[str, Any]) -> Self:
        """Return the value of a parsed JSON object."""
        raise NotImplementedError


@dataclass(frozen=True, slots=True)
class Applicant(JsonValue):
    """A server with one data directory. ``id`` is random, is lost with the directory, and becomes its member id."""

    id: int
    name: str
    peer_urls: tuple[str, ...]

    def __str__(self) -> str:
        return f"{self.name} ({','.join(self.peer_urls)})"

    @classmethod
    def from_fields(cls, fields: Mapping[str, Any]) -> Self:
        """Return the machine of a parsed JSON object."""
        machine = cls(int(fields["id"]), str(fields["name"]), tuple(map(str, fields["peer_urls"])))
        if not (0 < machine.id < 1 << 64 and machine.name and machine.peer_urls):
            raise ValueError("a machine has an id of 64 bits, a name and a peer URL")
        return machine


@dataclass(frozen=True, slots=True)
class Charter(JsonValue):
    """A proposed cluster: a random id, new with each proposal, and the founders by id. The first one proposed it."""

    cluster_id: int
    founders: tuple[Applicant, ...]

    def members(self) -> tuple[Member, ...]:
        """Return the members that the log begins with."""
        return tuple(Member(founder.id, founder.peer_urls, founder.name) for founder in self.founders)

    @classmethod
    def from_fields(cls, fields: Mapping[str, Any]) -> Self:
        """Return the charter of a parsed JSON object."""
        return cls(int(fields["cluster_id"]), tuple(map(Applicant.from_fields, fields["founders"])))


class Hindrance(StrEnum):
    """Why a machine may join a cluster, but not found one."""

    NONE = ""
    OLD_TOKEN = "old token"
    FORMER_MEMBER = "former member"


@dataclass(frozen=True, slots=True)
class Standing(JsonValue):
    """What a machine answers to those who look for a cluster.

    Attributes:
        machine: who answers.
        sees: the ids at its addresses, in order; empty until they are as many as it expects.
        promise: the charter that it has promised, or has started with.
        cluster_id: the cluster whose data it has; 0 for none.
        hindrance: why it does not found.
        content: identifies the backup that it would begin with; empty for none.
    """

    machine: Applicant
    sees: tuple[int, ...] = ()
    promise: Charter | None = None
    cluster_id: int = 0
    hindrance: Hindrance = Hindrance.NONE
    content: str = ""

    @classmethod
    def from_fields(cls, fields: Mapping[str, Any]) -> Self:
        """Return the standing of a parsed JSON object."""
        return cls(
            Applicant.from_fields(fields["machine"]),
            tuple(map(int, fields["sees"])),
            Charter.from_fields(fields["promise"]) if fields["promise"] else None,
            int(fields["cluster_id"]),
            Hindrance(fields["hindrance"]),
            str(fields["content"]),
        )


@dataclass(frozen=True, slots=True)
class Wait:
    """Nothing can be done now; ``reason`` is for the operator."""

    reason: str


@dataclass(frozen=True, slots=True)
class Promise:
    """Make this promise durable in the place of the one before, then call :meth:`Formation.promised`."""

    charter: Charter | None


@dataclass(frozen=True, slots=True)
class Found:
    """Start as a founder. ``via`` are the addresses of those who have started: none for the proposer."""

    charter: Charter
    via: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Join:
    """Ask for admission to a cluster, whose members answer at ``via``."""

    cluster_id: int
    via: tuple[str, ...]


Answers = Mapping[str, Standing | None]
"""The answers of one round by address; None where nobody answered, or proved to know the token."""

_HINDRANCES = {
    Hindrance.OLD_TOKEN: "has a token that no longer allows founding",
    Hindrance.FORMER_MEMBER: "was a member of a cluster before",
}


class Formation:
    """The decisions of one machine until it has a cluster.

    Args:
        machine: this one.
        size: how many machines found the cluster.
        rng: draws the cluster's id.
        promise: what the data directory holds.
        content: identifies the backup that a new cluster begins with; empty for none.
    """

    def __init__(
        self, machine: Applicant, size: int, rng: Rng, *, promise: Charter | None = None, content: str = ""
    ) -> None:
        self._machine = machine
        self._size = size
        self._rng = rng
        self._promise = promise
        self._content = content
        self._seen: tuple[Applicant, ...] = ()
        self._hindrance = Hindrance.NONE

    @staticmethod
    def may_keep_id(machine: Applicant, promise: Charter | None) -> bool:
        """Return whether a machine that starts may use the id on its disk, which may have come with an image.

        Only a promise needs the id, and names the one address that it belongs to. A new id is as safe as a new disk.
        """
        return promise is not None and machine in promise.founders

    def standing(self) -> Standing:
        """Return what to answer the others."""
        return Standing(self._machine, _ids(self._seen), self._promise, 0, self._hindrance, self._content)

    def promised(self, charter: Charter | None) -> None:
        """Note that a :class:`Promise` is durable."""
        self._promise = charter

    def whom_to_ask(self, addresses: Sequence[str]) -> tuple[str, ...]:
        """Return the addresses of the next round: those of ``--join``, and the URLs that founders advertise."""
        founders = self._seen + (self._promise.founders if self._promise else ())
        return tuple(dict.fromkeys([*addresses, *(url for founder in founders for url in founder.peer_urls)]))

    def decide(
        self, addresses: Sequence[str], answers: Answers, hindrance: Hindrance = Hindrance.NONE
    ) -> Wait | Promise | Found | Join:
        """Return what to do after a round.

        Args:
            addresses: those of ``--join``.
            answers: from :meth:`whom_to_ask`.
            hindrance: why this machine may not found now.
        """
        self._hindrance = hindrance
        self._seen = ()
        started = {address: one for address, one in answers.items() if one and one.cluster_id}
        if started:
            return self._follow(started)
        if self._promise and (step := self._review(self._promise, answers)):
            return step
        if silent := [address for address in addresses if not answers.get(address)]:
            return Wait(f"no answer from {', '.join(silent)}; a cluster is founded only when all of --join answer")
        listed = {one.machine.id: one for address in addresses if (one := answers.get(address))}
        standings = [listed[machine_id] for machine_id in sorted(listed)]
        if reason := self._unfit(standings):
            return Wait(reason)
        self._seen = tuple(one.machine for one in standings)
        if reason := self._disagreement(standings) or self._unreachable(answers):
            return Wait(reason)
        return self._propose(standings) if self._seen[0] == self._machine else self._second(standings[0])

    def _follow(self, started: Mapping[str, Standing]) -> Wait | Found | Join:
        """Return the way into the cluster that exists."""
        for one in started.values():
            charter = one.promise
            if charter and charter.cluster_id == one.cluster_id and self._machine.id in _ids(charter.founders):
                return Found(charter, tuple(at for at, other in started.items() if other.cluster_id == one.cluster_id))
        clusters = {one.cluster_id: address for address, one in started.items()}
        if len(clusters) > 1:
            found = ", ".join(f"{cluster_id:x} at {address}" for cluster_id, address in clusters.items())
            return Wait(f"--join leads to different clusters: {found}; list the machines of one")
        return Join(next(iter(clusters)), tuple(started))

    def _review(self, charter: Charter, answers: Answers) -> Wait | Promise | None:
        """Return what a promise demands when nobody who answers has started; None if the founding goes on."""
        present = {one.machine.id: one for one in answers.values() if one}
        absent = [founder for founder in charter.founders if founder.id not in present]
        proposer = charter.founders[0]
        if proposer.id == self._machine.id:
            ids = _ids(charter.founders)
            is_void = any(present[one].sees not in ((), ids) for one in ids if one in present)
            is_void = is_void or any(answers.get(url) for founder in absent for url in founder.peer_urls)
            return Promise(None) if is_void else None
        if proposer.id in present:
            return None if present[proposer.id].promise == charter else Promise(None)
        if silent := [founder for founder in absent if not any(map(answers.get, founder.peer_urls))]:
            return Wait(f"no answer from {_named(silent)}, which may have started the cluster that this one promised")
        return Promise(None)

    def _unfit(self, standings: Sequence[Standing]) -> str:
        """Return why the machines at the addresses cannot be the founders; empty if they can."""
        machines = [one.machine for one in standings]
        if len(machines) != self._size:
            return f"a cluster is founded by exactly {self._size} machines, and --join leads to {_named(machines)}"
        for machine, hindrance in [
            (self._machine, self._hindrance),
            *((one.machine, one.hindrance) for one in standings),
        ]:
            if hindrance:
                return (
                    f"no machine of --join has data, and {machine} {_HINDRANCES[hindrance]}. If there was a cluster, "
                    "it is lost: run 'kvserver restore BACKUP' on each machine. To begin a new one, give all machines "
                    "empty data directories and a token from 'kvserver token create --new'"
                )
        if self._machine not in machines:
            return f"this machine is not in --join, and joins when {_named(machines)} have founded the cluster"
        if len({machine.name for machine in machines}) < len(machines):
            return f"two of {_named(machines)} have the same name; give each its own --name"
        if others := [one.machine for one in standings if one.content != self._content]:
            return (
                f"{_named(others)} would begin with other data; give all the same backup and authorities, and own "
                "certificates to all or none"
            )
        return ""

    def _disagreement(self, standings: Sequence[Standing]) -> str:
        """Return who sees other founders than this machine; empty if nobody does."""
        ids = _ids(self._seen)
        others = [one.machine for one in standings if one.sees != ids and one.machine != self._machine]
        return f"not the same machines answer {_named(others)} yet; all need the same --join" if others else ""

    def _unreachable(self, answers: Answers) -> str:
        """Return which founder is not found where it says it is; empty if all are."""
        for founder in self._seen:
            for url in founder.peer_urls:
                answer = answers.get(url)
                if founder != self._machine and (answer is None or answer.machine != founder):
                    return f"{founder.name} has not answered at {url}, its --initial-advertise-peer-urls"
        return ""

    def _propose(self, standings: Sequence[Standing]) -> Wait | Promise | Found:
        """Return the step of the machine with the lowest id."""
        charter = self._promise
        if charter and charter.founders[0].id != self._machine.id:
            return _bound(charter)
        if charter is None or charter.founders != self._seen:
            return Promise(Charter(self._rng.randrange(1, 1 << 64), self._seen))
        if missing := [one.machine for one in standings if one.promise != charter]:
            return Wait(f"no promise yet from {_named(missing)}")
        return Found(charter)

    def _second(self, proposer: Standing) -> Wait | Promise:
        """Return the step of any other founder."""
        if self._promise:
            return _bound(self._promise)
        if proposer.promise and proposer.promise.founders == self._seen:
            return Promise(proposer.promise)
        return Wait(f"no proposal yet from {proposer.machine}")


def _bound(charter: Charter) -> Wait:
    return Wait(f"{charter.founders[0]} has the promise of this machine, and has not started yet")


def _ids(machines: Iterable[Applicant]) -> tuple[int, ...]:
    return tuple(machine.id for machine in machines)


def _named(machines: Iterable[Applicant]) -> str:
    return ", ".join(map(str, machines)) or "none"
