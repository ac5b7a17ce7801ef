"""One cluster, and a trial with new applications for each fault."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from random import Random

from recipes.errors import ClientError
from recipes.sync import Client, ConfigStore, Registry
from tests.campaigns.network.balancer import PORT, Balancer
from tests.campaigns.network.faults import DISK_BYTES, Fault, Route, Target
from tests.campaigns.network.history import SETTINGS_KEY, WATCHED_SERVICE, Event, History
from tests.campaigns.network.topology import Nat, delay_link, firewall
from tests.kvserver.cluster.machines import JoiningProcess, Machines, context_of
from tests.kvserver.cluster.namespaces import HOSTS, become_router, wired
from tests.support.waiting import SECONDS_MAX

CHANGE_SECONDS = 0.25
POLL_SECONDS = 0.25
RECOVERY_SECONDS_MAX = 60.0


@dataclass
class ApplicationHost:
    """A network namespace for one application or balancer at a time."""

    name: str
    host: str
    prefix: Sequence[str] = ()


@dataclass(frozen=True)
class Outcome:
    """The result of a trial.

    Attributes:
        disturbances: Each recipe's longest wait in seconds.
        errors: The calls that failed.
    """

    disturbances: dict[str, float]
    errors: list[str]
    violations: list[str]


class NoRecoveryError(Exception):
    """A recipe has stopped working, or has lost a message."""


class Campaign:
    """Three members with delayed links, three application hosts behind a NAT, and a host for a balancer.

    Args:
        stack: Ends all of it.
        directory: For the logs and the members' volumes.
    """

    def __init__(self, stack: ExitStack, directory: Path, seed: int) -> None:
        self._directory = directory
        self._rng = Random(seed)
        become_router()
        volumes = {name: stack.enter_context(_volume(directory / f"{name}-volume")) for name in ("m1", "m2", "m3")}
        self._balancer_host = ApplicationHost("balancer", HOSTS[6])
        flags = ["--tls-san", self._balancer_host.host]
        machines = stack.enter_context(Machines(directory, args=flags, hosts=HOSTS[:3], start=False))
        self._members = list(machines)
        self._hosts = [ApplicationHost(f"a{number}", host) for number, host in enumerate(HOSTS[3:6], 1)]
        stack.enter_context(wired([*self._members, *self._hosts, self._balancer_host]))
        self._nat = Nat(host.host for host in self._hosts)
        for member in self._members:
            delay_link(stack, member, directory)
            member.data_dir = volumes[member.name] / "data"
        machines.start()

    def trial(self, fault: Fault, seconds: float) -> Outcome:
        """Keep a fault for at least ``seconds``, and until every recipe works in spite of it.

        Raises:
            NoRecoveryError: That did not happen.
        """
        target = self._target(fault)
        trial = _Trial(self._directory, fault.name)
        routed = self._hosts[self._members.index(target.member)]
        routes = {host.name: fault.route if host is routed else Route.DIRECT for host in self._hosts}
        with ExitStack() as stack:
            stack.enter_context(trial.operator(target.peers[0]))
            if fault.route is Route.HAPROXY or fault.route.ends_http2:
                balancer = Balancer(fault.route, self._balancer_host, target, self._directory / fault.name)
                stack.enter_context(balancer.running())
                self._start_applications(stack, trial, target, routes)
                balancer.use_all_members()
            else:
                self._start_applications(stack, trial, target, routes)
            # Wait for a random time, so that the fault begins at a different phase of the clients' timers.
            time.sleep(self._rng.random())
            began = time.monotonic()
            with fault.inject(target):
                ends_at = time.monotonic() + seconds
                trial.wait_until_all_work(excused=routed.name if fault.route is Route.STRANDED else None)
                time.sleep(max(0.0, ends_at - time.monotonic()))
            ended = time.monotonic()
            trial.wait_until_all_work()
        history = trial.history()
        errors = [f"{event.process}: {event.text}" for event in history.of("error") if event.ended > began]
        return Outcome(history.disturbances(began, ended), errors, list(history.violations()))

    def _target(self, fault: Fault) -> Target:
        for member in self._members:
            member.wait_ready(SECONDS_MAX)
        (leader,) = filter(_is_leader, self._members)
        followers = [member for member in self._members if member is not leader]
        member = leader if fault.affects == "leader" else self._rng.choice(followers)
        return Target(member, [peer for peer in self._members if peer is not member], self._nat)

    def _start_applications(self, stack: ExitStack, trial: _Trial, target: Target, routes: dict[str, Route]) -> None:
        endpoints = {
            Route.DIRECT: ",".join(member.client_url for member in self._members),
            Route.HAPROXY: f"https://{self._balancer_host.host}:{PORT}",
            Route.SINGLE: target.peers[-1].client_url,
            Route.STRANDED: target.member.client_url,
        }
        with firewall(*self._one_member_each(routes)):
            for host in self._hosts:
                if routes[host.name].ends_http2:
                    environment = {"ETCDCTL_ENDPOINTS": f"http://{self._balancer_host.host}:{PORT}"}
                else:
                    environment = self._members[0].admin_env() | {"ETCDCTL_ENDPOINTS": endpoints[routes[host.name]]}
                stack.enter_context(trial.application(host, environment))
            trial.wait_until_all_work()

    def _one_member_each(self, routes: dict[str, Route]) -> list[str]:
        """Return rules that make each application with a choice start on a different member."""
        pairs = zip(self._hosts, self._members, strict=True)
        return [
            f"ip saddr {one.host} ip daddr != {member.host} tcp flags syn reject with tcp reset"
            for one, member in pairs
            if routes[one.name] is Route.DIRECT
        ]


@contextmanager
def _volume(path: Path) -> Iterator[Path]:
    path.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", path], check=True)
    try:
        yield path
    finally:
        subprocess.run(["umount", path], check=True)


def _is_leader(member: JoiningProcess) -> bool:
    status = member.request("/v3/maintenance/status", "{}")
    return bool(status.get("leader") == status["header"]["member_id"])


class _Trial:
    """The processes of one trial, and their events. Its keys have a namespace of their own."""

    def __init__(self, directory: Path, name: str) -> None:
        self._directory = directory
        self._name = name
        self._namespace = f"{name}/"
        self._outputs: dict[str, Path] = {}
        self._changes: list[Event] = []

    @contextmanager
    def application(self, host: ApplicationHost, environment: dict[str, str]) -> Iterator[None]:
        output = self._directory / f"{self._name}-{host.name}.events"
        self._outputs[host.name] = output
        command = [
            *host.prefix,
            sys.executable,
            "-m",
            "tests.campaigns.network.application",
            host.name,
            self._namespace,
        ]
        with (
            output.open("wb") as events,
            output.with_suffix(".log").open("wb") as log,
            subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=events, stderr=log, env=os.environ | environment
            ) as process,
        ):
            try:
                yield
                process.communicate(timeout=SECONDS_MAX)
            finally:
                process.kill()
        assert process.returncode == 0, f"{host.name} has failed; see {log.name}"

    @contextmanager
    def operator(self, member: JoiningProcess) -> Iterator[None]:
        """Keep changing the settings and adding instances, through a member that the fault spares."""
        stop = threading.Event()
        client = Client(member.client_url, tls=context_of(member.admin_env()), namespace=self._namespace)
        with client, ThreadPoolExecutor(1) as pool:
            changing = pool.submit(self._change, client, stop)
            try:
                yield
            finally:
                stop.set()
                changing.result()

    def _change(self, client: Client, stop: threading.Event) -> None:
        store = ConfigStore(client, SETTINGS_KEY)
        registry = Registry(client)
        with registry.register(WATCHED_SERVICE, "backend.invalid:80", version="0", ttl=600) as registration:
            for number in count(1):
                try:
                    with self._recording("set settings", number):
                        store.publish({"number": number})
                    with self._recording("set instances", number):
                        registration.update(version=str(number))
                except ClientError as error:
                    # Continue, because the readers' delays are measured from the next change that is acknowledged.
                    print(f"{self._name}: a change by the operator failed: {error}", file=sys.stderr)
                if stop.wait(CHANGE_SECONDS):
                    return

    @contextmanager
    def _recording(self, kind: str, number: int) -> Iterator[None]:
        began = time.monotonic()
        yield
        self._changes.append(Event("operator", kind, began, time.monotonic(), number))

    def history(self) -> History:
        lines = [line for output in self._outputs.values() for line in output.read_text().split("\n")[:-1]]
        return History([*self._changes, *map(Event.decode, lines)], list(self._outputs))

    def wait_until_all_work(self, excused: str | None = None) -> None:
        since = time.monotonic()
        while lagging := self.history().lagging(since, excused):
            if time.monotonic() > since + RECOVERY_SECONDS_MAX:
                raise NoRecoveryError(f"still waiting after {RECOVERY_SECONDS_MAX:g} s for: {', '.join(lagging[:10])}")
            time.sleep(POLL_SECONDS)
