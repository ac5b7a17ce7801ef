"""One run: a storm, the calm after it, and the verdict.

After every step of a member Raft's invariants are checked, and what it applied is compared with what others did. The
first member to apply a revision says what is in it; so the run has the true history, though compactions forget it.

After the storm everything works again. Then every member must take a write within :data:`CALM_ELECTIONS_MAX` election
timeouts, all must come to the same state, watchers must have everything, and the history must be linearizable.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any
from unittest import mock

from kvserver import limits
from kvserver.config import Config
from kvserver.mvcc import compaction
from kvserver.mvcc.records import decode, is_tombstone, key_of
from kvserver.node.core.membership import Member, member_id_of
from kvserver.node.start.bootstrap import ClusterView
from kvserver.raft import ConfState, RawNode
from tests.campaigns.faults.checker import Call, Event, HistoryError, Put, Request, check
from tests.campaigns.faults.translation import key_value
from tests.campaigns.sim.admin_operations import Operator
from tests.campaigns.sim.auth_load import Citizen, Governor, Registry, check_rights
from tests.campaigns.sim.clients import ALL, Client, History, Lines
from tests.campaigns.sim.copies import Copies
from tests.campaigns.sim.fault_injection import FaultInjector
from tests.campaigns.sim.host import Host, SimDriver
from tests.campaigns.sim.lease_holders import GRACE_SECONDS, Holder, Lease, check_leases
from tests.campaigns.sim.network import Network, Port
from tests.campaigns.sim.options import NetworkOptions, Options
from tests.campaigns.sim.quota_load import STORE_SHARE, Filler, draw_budget
from tests.campaigns.sim.staleness import StalenessCheck
from tests.campaigns.sim.watchers import Watcher
from tests.campaigns.sim.world import World
from tests.kvserver.raft.invariants import Invariants

ELECTION_SECONDS = 1.0
CALM_ELECTIONS_MAX = 12
SMALL_SLICES = {
    "kvserver.node.core.state_machine.APPLY_KEYS_AT_ONCE": 0,
    "kvserver.mvcc.txn_execution.SLICE_OPERATIONS": 1,
    "kvserver.mvcc.txn_execution.BATCH_OPERATIONS": 1,
    "kvserver.mvcc.txn.SLICE_OPERATIONS": 1,
    "kvserver.mvcc.store.SLICE_KEYS": 2,
    "kvserver.mvcc.store.Store.SLICE_KEYS": 2,
}

CALM_SECONDS = 2.0
"""How long clients go on after that."""
SETTLE_SECONDS = 8.0
"""Within this the last leases have run out and everybody has everything."""


class Cluster:
    """One run.

    Args:
        seed: decides everything.
        options: what happens; drawn from the seed, if None.
        log: gets a line for each thing that happens.
        make_driver: the members' driver, which a test may replace by one with a bug.
    """

    def __init__(
        self,
        seed: int,
        options: Options | None = None,
        *,
        log: Callable[[str], None] | None = None,
        make_driver: type[SimDriver] = SimDriver,
    ) -> None:
        self.world = world = World(seed, log)
        self.options = options = options or Options.draw(world.rng)
        world.note("options", options)
        self.invariants = Invariants(
            f"seed {seed}", self._quorum_of, lambda leader, term: world.note("leader", leader % 1000, term)
        )
        self.network = Network(world, options.network, self.invariants.granted)
        self.hosts: list[Host] = []
        """The machines of the present members."""
        self._make_driver = make_driver
        self._names = 0
        founders = {self.next_name(): () for _ in range(options.members)}
        urls = {name: f"http://{name}:2380" for name in founders}
        for name, url in urls.items():
            self._add(self._config(name, urls), member_id_of([url], Config().initial_cluster_token))
        self.invariants.found(range(1, options.members + 1), 1)
        self._confs: dict[int, ConfState] = {}
        self.log: list[Event] = []
        self.made_at: dict[int, float] = {}
        self.revision = 1
        self.leases: dict[int, Lease] = {}
        lines = Lines(world, self.hosts)
        self.history = History(lines)
        self.operator = Operator(self, lines)
        self.clients = [Client(f"c{n}", self.history, options.think_seconds) for n in range(options.clients)]
        self.watchers = [Watcher(f"w{n}", self.history) for n in range(options.watchers)]
        self.holders = [Holder(f"h{n}", self.history, self.leases) for n in range(options.holders)]
        self.fillers = [Filler("filler", self.history)] if options.small_budgets else []
        self.registry = Registry(self.history)
        names = self.history.citizens = [f"u{n}" for n in range(options.citizens)]
        self.citizens = [Citizen(name, self.history) for name in names]
        self.governors = [Governor(self.history, names)] if names else []
        self.staleness = StalenessCheck(self.network)
        self.copies = Copies(self)
        self.storm = FaultInjector(self)

    # -- members --------------------------------------------------------------------------------------------------

    def _config(self, name: str, urls: dict[str, str], state: str = "new") -> Config:
        options = self.options
        budget = draw_budget(self.world.rng) if options.small_budgets else {"memory_budget_bytes": 1 << 33}
        return Config(
            name=name,
            data_dir="/data",
            initial_cluster=",".join(f"{name}={url}" for name, url in urls.items()),
            initial_cluster_state=state,
            initial_advertise_peer_urls=(urls[name],),
            heartbeat_interval=options.heartbeat_ms,
            election_timeout=round(1000 * ELECTION_SECONDS),
            snapshot_count=options.snapshot_count,
            snapshot_catchup_entries=options.catchup_entries,
            watch_progress_notify_interval=3,
            # The TTL is long so that tokens do not expire when the simulated clocks jump.
            auth_token_ttl=1_000_000,
            pre_vote=options.pre_vote,
            max_learners=2,
            **budget,
        )

    def _add(self, config: Config, member_id: int, view: ClusterView | None = None) -> Host:
        host = Host(self.world, config, member_id, self._port, self, self._make_driver, view)
        host.on_several_changes = lambda: self.storm.wrote_several_changes(host)
        self.hosts.append(host)
        self.network.hosts[member_id] = host
        return host

    def next_name(self) -> str:
        """Name another machine."""
        self._names += 1
        return f"n{self._names}"

    def join(self, member: Member, view: ClusterView) -> None:
        """Start a member that was added to the running cluster."""
        urls = {one.name or f"{one.member_id:x}": one.peer_urls[0] for one in view.members if one != member}
        name = member.peer_urls[0].split("//")[1].split(":")[0]
        self._add(self._config(name, {**urls, name: member.peer_urls[0]}, "existing"), member.member_id, view).start()

    def retire(self, host: Host) -> None:
        """Take a machine away whose member was removed."""
        self.hosts.remove(host)
        self.world.after(self.world.between(0, 5), lambda: host.stop("retired"))

    # -- invariants -----------------------------------------------------------------------------------------------

    def _port(self, process: Any) -> Port:
        return Port(self.network, process)

    def _quorum_of(self, node: RawNode, index: int, term: int) -> tuple[list[ConfState], dict[int, bool]]:
        # Accept a quorum of the previous or the current configuration, because a membership change can take effect in
        # the same step that commits the entries before it.
        holders = {member_id: host.disk.holds(index, term) for member_id, host in self.network.hosts.items()}
        return [self._confs[node.id], node.conf_state], holders

    def started(self, host: Host) -> None:
        """Learn that a member starts."""
        assert host.process is not None
        host.applied = 0
        machine = host.process.engine.machine
        changed = machine.on_auth_changed

        def learn() -> None:
            self.registry.learn(machine.auth)
            changed()

        machine.on_auth_changed = learn
        raft = host.process.engine.raft
        self._confs[host.member_id] = raft.conf_state
        self.invariants.started(host.member_id, raft.term)
        # Check before the first step, in which a sole voter may commit and compact the entries that it loaded from
        # disk.
        self.invariants.check(raft)

    def failed(self, host: Host, failure: Exception) -> None:
        """Learn that a member ended by itself."""
        if host in self.hosts:
            self.storm.ended(host)

    def stepped(self, host: Host) -> None:
        """Check what a member did. Hot: once an event."""
        process = host.process
        if process is None:
            return
        engine = process.engine
        self.invariants.check(engine.raft)
        self._confs[host.member_id] = engine.raft.conf_state
        self.staleness.stepped(process)
        machine = engine.machine
        if machine.applied_index != host.applied:
            host.applied = machine.applied_index
            store = machine.store
            space = (
                store.size_bytes - store.history_bytes,
                machine.space.alarm_member,
                *sorted(machine.space.budgets.items()),
            )
            state = (store.revision, store.compact_revision, len(store), tuple(machine.lessor.snapshot()), space)
            self.invariants.applied(host.applied, hash(state))
            if machine.lessor.checkpoints:
                self.world.note("checkpoint", host.name)
            if machine.space.alarm_member:
                self.world.note("full store", host.name)
            if engine.space.is_removing and engine.space.compactions:
                self.world.note("pressure", host.name)
            if store.revision > self.revision:
                self._learn(store)

    def _learn(self, store: Any) -> None:
        """Take over revisions that nobody had applied before."""
        for revision, entry in store._log.items(self.revision + 1, store.revision + 1):
            self.made_at[revision] = self.world.now
            for record in entry if isinstance(entry, tuple) else (entry,):
                if record is None:
                    raise HistoryError(f"revision {revision} was compacted before anybody saw it")
                after = None if is_tombstone(record) else key_value(decode(record))
                self.log.append(Event(key_of(record), revision, after))
        if len(self.made_at) != store.revision - 1:
            raise HistoryError(f"a store is at revision {store.revision}, its log has not all of it")
        self.revision = store.revision

    # -- the run --------------------------------------------------------------------------------------------------

    def run(self) -> None:
        """Do all of it.

        Raises:
            HistoryError, InvariantBrokenError: the cluster broke a promise.
        """
        with (
            mock.patch.object(limits, "RAFT_LOG_SLACK_ENTRIES", 8),
            mock.patch.object(limits, "LEASE_GRACE_SECONDS", GRACE_SECONDS),
            # Lower this limit, so that the delays of the simulated faults can reach it.
            mock.patch.object(limits, "EXPIRY_PAUSE_SECONDS_MAX", 10.0),
            # Make compactions take many small steps, so that other events happen between the steps.
            mock.patch.object(compaction, "SLICE_RECORDS", 2),
            ExitStack() as patches,
        ):
            if self.options.small_slices:
                for name, size in SMALL_SLICES.items():
                    patches.enter_context(mock.patch(name, size))
            if self.options.small_budgets:
                patches.enter_context(mock.patch.object(limits, "MEMORY_STORE_SHARE", STORE_SHARE))
            self._run()

    def _run(self) -> None:
        world = self.world
        for host in self.hosts:
            host.start()
        world.run_until(self.options.seconds)
        world.note("calm")
        self.network.options = NetworkOptions()
        self.storm.calm()
        for filler in self.fillers:
            filler.stop()
        self._recover()
        world.run_until(world.now + CALM_SECONDS)
        self._judge()

    def _recover(self) -> None:
        """Demand that every member takes a write soon."""
        world = self.world
        waiting = {host.name for host in self.hosts}

        def attempt(host: Host) -> None:
            def outcome(call: Call | None) -> None:
                if host not in self.hosts or (call is not None and call.answer is not None):
                    waiting.discard(host.name)
                else:
                    world.after(0.1, lambda: attempt(host))

            self.history.make(
                "judge", Request((Put(b"calm/" + host.name.encode(), b"%f" % world.now),)), outcome, host=host
            )

        for host in self.hosts:
            attempt(host)
        end = world.now + CALM_ELECTIONS_MAX * ELECTION_SECONDS
        while (waiting or self.operator.is_busy) and world.now < end:
            world.run_until(world.now + 0.1)
        if waiting:
            raise HistoryError(
                f"{sorted(waiting)} take no writes {CALM_ELECTIONS_MAX} election timeouts after the storm"
            )
        if self.operator.is_busy:
            raise HistoryError(
                f"members are still being changed {CALM_ELECTIONS_MAX} election timeouts after the storm"
            )

    def _judge(self) -> None:
        """Judge the whole run."""
        world = self.world
        for client in (*self.clients, *self.holders, *self.citizens, *self.governors):
            client.stop()
        world.run_until(world.now + SETTLE_SECONDS)
        self.history.make("judge", Request((ALL,)), lambda call: None)
        world.run_until(world.now + 1)
        states = {}
        for host in self.hosts:
            process = host.process
            if process is None:
                raise HistoryError(f"{host.name} ended in the calm")
            machine = process.engine.machine
            if process.engine.staleness.reason:
                raise HistoryError(f"{host.name} still turns clients away: {process.engine.staleness.reason}")
            if machine.alarms():
                raise HistoryError(f"{host.name} still has an alarm, with {process.engine.space.usage()}")
            states[host.name] = (
                machine.applied_index,
                machine.store.hash_kv(),
                machine.lessor.snapshot(),
                [member.message().SerializeToString(deterministic=True) for member in machine.membership.members()],
                machine.conf_state,
                machine.auth.snapshot(),
            )
        if any(state != states[self.hosts[0].name] for state in states.values()):
            raise HistoryError(f"members differ: {states}")
        if states[self.hosts[0].name][2]:
            raise HistoryError(f"leases that nobody renews live on: {states[self.hosts[0].name][2]}")
        check(self.log, self.history.calls, leases_expire=True)
        check_rights(self.registry.rights, self.history, self.history.citizens)
        for watcher in self.watchers:
            watcher.check(self.log)
        check_leases(self.log, self.made_at, self.leases, self.storm.rate_max, self.storm.jumps)
