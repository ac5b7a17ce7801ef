"""Copies of disks: a machine is rolled back to an earlier image, or a clone starts beside it.

A copy runs the real member; one that was rolled back hears what leaders send to its id. Nobody hears a copy: a vote
that no witness could prevent would break Raft's guarantees, and be no bug. The run demands that a copy applies no wrong
entry, is fenced whenever a running member can know of it, and stays fenced after a power loss. No other member is ever
fenced, although the requests that open connections arrive late, and at later processes too.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import TYPE_CHECKING

from kvserver.errors import MemberFencedError, MemberRemovedError
from kvserver.node.core.transport import NullTransport
from kvserver.peer.clone_detector import Incumbent, Verdict
from kvserver.raft import Message, MessageType
from tests.campaigns.sim.host import Host, Process
from tests.kvserver.raft.invariants import InvariantBrokenError
from tests.support.simfs import Image, Loss, SimFileSystem

if TYPE_CHECKING:
    from tests.campaigns.sim.cluster import Cluster

DELAY_SECONDS_MAX = 2.0
"""Of a ping, and of the request that opens a connection."""
COPY_SECONDS = 6.0
"""How long a copy runs: two attempts to connect, and a ping between them."""


class Copy(Host):
    """A machine with an image of another one's disk."""

    is_copy = True

    def __init__(self, original: Host, image: Image, observer: Copies, *, is_clone: bool) -> None:
        super().__init__(original.world, original.config, original.member_id, lambda process: NullTransport(), observer)
        self.name = f"copy of {original.name}"
        self.fs = SimFileSystem(image)
        self.is_clone = is_clone

    def durable(self, write: object) -> None:
        """Keep no account: this disk has promised nothing to anybody."""

    def _compare_disk(self) -> None:
        pass


@dataclass(slots=True)
class _Link:
    """The connection of one process to a member, which may have ended unnoticed."""

    target: Process
    incumbent: Incumbent


class Copies:
    """The copies of one run, and the handshakes that expose them. It draws from a generator of its own."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._rng = Random(f"copies {cluster.world.seed}")
        self._copies: list[Copy] = []
        self._links: dict[tuple[Process, int], _Link] = {}
        self._process_ids: defaultdict[Process, str] = defaultdict(lambda: str(len(self._process_ids)))
        self._votes: dict[tuple[Process, int], int] = {}
        """The last term in which a process saw a member vote; like the next, not taken from the Raft core's record."""
        self._entries: dict[tuple[Process, int], int] = {}
        cluster.network.on_delivered = self._delivered
        cluster.network.on_arrived = self._overhear
        self._world.after(1, self._every_second)

    def _running(self, but: int = 0) -> list[Process]:
        return [host.process for host in self._cluster.hosts if host.process and host.member_id != but]

    # -- faults ---------------------------------------------------------------------------------------------------

    def roll_back(self, stop: Callable[[Host], None]) -> None:
        """Take an image of a machine; a little later, ``stop`` it and start the image."""

        def restore(host: Host, image: Image) -> None:
            stop(host)
            if (process := self._start(host, image, "rollback")) and self._rng.random() < 0.6:
                # Simulate handshakes with the peers. In the other runs, heartbeats alone have to reveal the rollback.
                self._meet_witnesses(process)

        if running := self._running():
            host = self._rng.choice([*running, *(one for one in running if one.host.leads)]).host
            self._world.after(self._rng.uniform(0.01, 8), partial(restore, host, host.fs.image()))

    def clone(self) -> None:
        """Start a clone of a running machine."""

        def judge(clone: Process, links: dict[Process, _Link]) -> None:
            is_known = any(peer.alive and link.target.alive for peer, link in links.items())
            self._cluster.invariants.ensure(not (clone.alive and is_known), "a clone runs beside its original")

        if running := self._running():
            host = self._rng.choice(running).host
            links = {peer: link for (peer, _), link in self._links.items() if link.target is host.process}
            if clone := self._start(host, host.fs.image(), "clone"):
                self._world.after(COPY_SECONDS - 0.01, partial(judge, clone, links))

    def _start(self, host: Host, image: Image, fault: str) -> Process | None:
        self._world.note(fault, host.name)
        copy = Copy(host, image, self, is_clone=fault == "clone")
        copy.start()
        self._copies = [*(one for one in self._copies if one.process), copy]
        self._world.after(COPY_SECONDS, partial(copy.stop, "switched off"))
        return copy.process

    # -- what members witness -------------------------------------------------------------------------------------

    def _delivered(self, process: Process, messages: list[Message]) -> None:
        for message in messages:
            is_heartbeat = message.type is MessageType.HEARTBEAT
            is_vote = message.type is MessageType.VOTE_RESPONSE and not message.reject
            if (is_heartbeat or is_vote) and message.term == process.engine.raft.term:
                self._votes[process, message.from_id] = message.term
                if is_heartbeat:
                    self._note_entry(process, message.from_id, message.index)

    def _note_entry(self, process: Process, member_id: int, index: int) -> None:
        self._entries[process, member_id] = max(index, self._entries.get((process, member_id), 0))

    def _note_progress(self, process: Process) -> None:
        status = process.engine.raft.status()
        for member_id, progress in status.progress.items():
            self._note_entry(process, member_id, min(progress.match, status.commit_index))

    def _meet_witnesses(self, process: Process) -> None:
        member_id, raft = process.host.member_id, process.engine.raft
        for witness in self._running(but=member_id):
            self._note_progress(witness)
            term, index = (known.get((witness, member_id), 0) for known in (self._votes, self._entries))
            has_lost = raft.last_index() < index or (term and (raft.term, raft.vote != 0) < (term, True))
            # A witness forgets what a removed member has acknowledged, because that member's votes no longer count.
            members = witness.engine.machine.conf_state
            is_exposed = has_lost and member_id in (*members.voters, *members.learners, *members.voters_outgoing)
            self._handshake(witness, process.host)()
            self._cluster.invariants.ensure(not (is_exposed and process.alive), "a rolled-back member runs on")

    def _handshake(self, witness: Process, host: Host) -> Callable[[], None]:
        """Return the arrival of a request that is made now."""
        known = witness.driver.acknowledged_by(host.member_id)

        def arrive() -> None:
            if process := host.process:
                process.run(partial(process.driver.check_acknowledged, witness.host.member_id, known))

        return arrive

    def _overhear(self, target: int, messages: list[Message]) -> None:
        for copy in self._copies:
            for message in messages if copy.member_id == target and not copy.is_clone else ():
                process = copy.process
                if process and message.type in (MessageType.APPEND, MessageType.HEARTBEAT):
                    process.run(partial(process.driver.step, [message]))

    # -- connections ----------------------------------------------------------------------------------------------

    def _every_second(self) -> None:
        """Let every member ping, and open its connections again."""
        self._world.after(1, self._every_second)
        self._links = {key: link for key, link in self._links.items() if key[0].alive}
        for peer in self._running():
            self._note_progress(peer)
            others = self._running(but=peer.host.member_id)
            for other in others:
                self._ping(peer, other)
                self._world.after(self._rng.uniform(0, DELAY_SECONDS_MAX), self._handshake(peer, other.host))
            for caller in (*others, *(copy.process for copy in self._copies if copy.process)):
                link = self._links.get((peer, caller.host.member_id))
                if link and link.incumbent.judge(self._process_ids[caller], self._world.now) is Verdict.DUPLICATE:
                    caller.run(partial(caller.driver.fence, "a duplicate"))

    def _ping(self, peer: Process, other: Process) -> None:
        link = self._links.get((peer, other.host.member_id))
        if link is None or (not link.target.alive and self._rng.random() < 0.3):
            self._links[peer, other.host.member_id] = _Link(other, Incumbent(self._process_ids[other]))
        elif link.target.alive:
            delay = self._rng.uniform(0, DELAY_SECONDS_MAX)
            self._world.after(delay, partial(link.incumbent.answered, self._world.now))

    # -- the observer of copies -----------------------------------------------------------------------------------

    def started(self, host: Host) -> None:
        """Learn that a copy starts."""

    def stepped(self, host: Host) -> None:
        """Demand that a copy has applied only what the cluster has committed."""
        if host.process is None:
            return
        machine, invariants = host.process.engine.machine, self._cluster.invariants
        if machine.conf_state.voters == (host.member_id,):
            # Stop a copy of a sole voter, because it would elect itself, and no peer could detect that.
            host.stop("switched off")
        elif committed := invariants.committed.get(machine.applied_index):
            invariants.ensure(machine.applied_term == committed[0], "a copy applied an entry that was overwritten")

    def failed(self, host: Host, failure: Exception) -> None:
        """Demand that a fenced copy does not start again."""
        if isinstance(failure, MemberRemovedError):
            # The copy stopped because it applied its own removal, so it was not fenced.
            return
        self._world.note("fenced", host.name)
        host.fs.power_loss(self._rng.choice(list(Loss)), self._rng)
        try:
            host.start()
        except MemberFencedError:
            return
        self._world.violation = InvariantBrokenError("a fenced member starts again")
