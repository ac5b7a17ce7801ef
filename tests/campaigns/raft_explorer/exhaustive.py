"""Visits every state that a scenario can reach.

The network is the set of all packets sent so far. A larger set only allows more, so a state is skipped if it was
already reached with a superset, and the states with the most packets are visited first.

To keep the number of states small, members apply entries without delay, and a read request arrives at most once.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from itertools import count
from typing import NamedTuple

from kvserver.raft import ConfState, MessageType, RawNode
from tests.campaigns.raft_explorer.cluster import Cluster
from tests.campaigns.raft_explorer.counterexample import Counterexample
from tests.campaigns.raft_explorer.events import Event, Packet, Step
from tests.campaigns.raft_explorer.invariants import History, ViolationError, check_step
from tests.campaigns.raft_explorer.member import NodeFactory, Settings
from tests.campaigns.raft_explorer.scenarios import Scenario
from tests.campaigns.raft_explorer.transitions import MemberState, PacketMasks, Transition, Transitions


class State(NamedTuple):
    """A state of the cluster, without its network. ``actions_taken`` has a bit for each action of the scenario."""

    members: tuple[MemberState, ...]
    history: History
    actions_taken: int


class Path(NamedTuple):
    """The steps to a state, as a linked list that shares its beginning with other paths."""

    before: Path | None
    step: Step

    def steps(self) -> list[Step]:
        earlier = self.before.steps() if self.before else []
        return [*earlier, self.step]


class Frontier:
    """The states that remain to be visited, each with its network and its path."""

    def __init__(self) -> None:
        self._heap: list[tuple[int, int, State, int, Path | None]] = []
        self._order = count()
        self._largest_networks: dict[State, list[int]] = {}

    def add(self, state: State, network: int, path: Path | None) -> None:
        networks = self._largest_networks.setdefault(state, [])
        if any(network & other == network for other in networks):
            return
        networks[:] = [other for other in networks if network & other != other]
        networks.append(network)
        heapq.heappush(self._heap, (-network.bit_count(), next(self._order), state, network, path))

    def __iter__(self) -> Iterator[tuple[State, int, Path | None]]:
        while self._heap:
            _, _, state, network, path = heapq.heappop(self._heap)
            if network in self._largest_networks[state]:
                yield state, network, path


class ExhaustiveSearch:
    """The search of one scenario. ``state_count`` is the number of states that it has visited."""

    def __init__(self, scenario: Scenario, make_node: NodeFactory = RawNode) -> None:
        self._scenario = scenario
        self._start = Cluster(Settings(3, ConfState(voters=(1, 2, 3)), make_node=make_node))
        scenario.prepare(self._start)
        self._first_term = max(view.term for view in self._start.views.values())
        self._masks = PacketMasks(self._is_deliverable)
        self._transitions = Transitions(self._masks)
        self.state_count = 0

    def run(self) -> Counterexample | None:
        """Return the first violation, or None if no reachable state has one."""
        start = self._start
        members = tuple(map(self._transitions.state_of, start.members.values()))
        frontier = Frontier()
        frontier.add(State(members, start.history, 0), self._masks.encode(start.sent), None)
        for state, network, path in frontier:
            self.state_count += 1
            for transition, action_bit in self._choices(state, network):
                next_path = Path(path, transition.step)
                try:
                    next_state = _successor(state, transition, action_bit)
                except ViolationError as violation:
                    return Counterexample(start.settings, start.steps + next_path.steps(), violation)
                next_network = (network | transition.sent) & ~self._masks.obsolete(next_state.members)
                frontier.add(next_state, next_network, next_path)
        return None

    def _is_deliverable(self, packet: Packet) -> bool:
        is_from_new_leader = packet.type is MessageType.APPEND and packet.term > self._first_term
        return not is_from_new_leader or packet.to_id in self._scenario.new_leader_reaches

    def _choices(self, state: State, network: int) -> list[tuple[Transition, int]]:
        """Return the transitions to follow, each with the bit of the action that it uses up, or 0."""
        transitions = [one for member in state.members for one in self._transitions.on_io(member, network)]
        known = network | self._masks.obsolete(state.members)
        choices = []
        for transition in transitions:
            if not transition.only_sends:
                choices.append((transition, 0))
            elif transition.sent & ~known:
                # This transition only adds packets to the network, so all other choices remain possible after it. It is
                # therefore enough to explore this one.
                return [(transition, 0)]
        for position, (member_id, name) in enumerate(self._scenario.actions):
            action_bit = 1 << position
            if not state.actions_taken & action_bit:
                member = state.members[member_id - 1]
                for event in _variants(name, position, member):
                    choices.append((self._transitions.on_event(member, event), action_bit))
        return choices


def _variants(name: str, position: int, member: MemberState) -> list[Event]:
    """Return the events that an action of a scenario stands for."""
    if name == "crash":
        return [(name, records_kept) for records_kept in range(member.record_count + 1)]
    if name == "read":
        return [(name, b"%d" % position)]
    return [(name,)]


def _successor(state: State, transition: Transition, action_bit: int) -> State:
    """Return the state after a transition, or raise its ``ViolationError``."""
    if transition.violation:
        raise transition.violation
    members = tuple([transition.target if member is transition.source else member for member in state.members])
    history = state.history
    if action_bit or transition.read_states or transition.target.view != transition.source.view:
        views = {member.member_id: member.view for member in members}
        history = check_step(history, views, transition.step, transition.read_states)
    return State(members, history, state.actions_taken | action_bit)
