"""A cluster, a worker fleet and a web service under faults, for as long as one likes.

Each fault is over when everything goes on: tasks of every kind are done, each partition has an owner, every web worker
answers with the newest configuration. What does not go on within :data:`~tests.campaigns.soak.traffic.PATIENCE_SECONDS`
has stopped, which ends the soak. All else is judged at the end (:mod:`tests.campaigns.soak.record`).
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from pathlib import Path
from random import Random
from typing import Any, Self

from recipes import Client, Registry
from tests.campaigns.faults.checker import HistoryError
from tests.campaigns.soak import roles, stacks
from tests.campaigns.soak.fleet import NAMESPACE, PARTITIONS, TTL
from tests.campaigns.soak.record import Record
from tests.campaigns.soak.traffic import PATIENCE_SECONDS, StoppedError, Traffic
from tests.campaigns.soak.web import WORKERS
from tests.kvserver.cluster.machines import JoiningProcess
from tests.kvserver.cluster.secured import SecuredCluster
from tests.support.clusters import GENUINE, ClusterProcesses, MemberProcess
from tests.support.processes import ServerProcess

Member = MemberProcess | JoiningProcess

FLEET = ("ada", "bob", "cy")
KINDS = ("order", "picture", "message", "tick")
PAGE_MIB = os.sysconf("SC_PAGE_SIZE") / (1 << 20)
MEMORY_SECONDS = 2.0
STOP_SECONDS = 60.0
COMPARISONS = 20
"""Attempts to find all members compacted to the same revision, which is when their hashes can be compared."""

ANSWER_SECONDS = 2.0
"""For a process to write its stacks, if it can."""

RETENTION = ("--auto-compaction-mode=periodic", "--auto-compaction-retention=10s")
"""The servers forget old revisions, else their memory had to grow. No leader lives for long, so it is soon."""


def memory_mib(pid: int) -> float:
    """Return the resident memory of a process, 0 when it has ended."""
    try:
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * PAGE_MIB
    except (FileNotFoundError, ProcessLookupError):
        return 0.0


def _metrics(member: ServerProcess) -> bytes:
    """Return a member's metrics page, or why there is none."""
    try:
        with urllib.request.urlopen(f"{member.client_url}/metrics", timeout=5, context=member.context) as answer:
            page: bytes = answer.read()
            return page
    except OSError as error:
        return str(error).encode()


class Program:
    """A process of the soak, with its log in a directory."""

    def __init__(self, name: str, directory: Path, *arguments: str, env: Mapping[str, str] | None = None) -> None:
        self.name = name
        self.log = directory / f"{name}.log"
        with self.log.open("wb") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", *arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={**os.environ, **(env or {})},
                start_new_session=True,
            )
        self.pid = self._process.pid

    @property
    def returncode(self) -> int | None:
        """The exit code, None while it runs."""
        return self._process.poll()

    def send(self, what: signal.Signals) -> None:
        """Send a signal."""
        self._process.send_signal(what)

    def stop(self) -> int:
        """End it as a deployment does; return the exit code, which is not 0 if it had to be killed."""
        self.send(signal.SIGCONT)
        self.send(signal.SIGTERM)
        try:
            return self._process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            self.kill()
            return self._process.wait()

    def kill(self) -> None:
        """End it at once, with the processes that it has made."""
        with suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self._process.wait()


class Campaign:
    """One soak.

    Args:
        seed: Of the order of faults.
        sabotage: What one of the fleet does wrong on purpose, see :data:`tests.campaigns.soak.fleet.SABOTAGES`.
        on_etcd: Whether the servers are genuine etcd, without TLS or authentication.
        say: Gets a line for each fault.
    """

    def __init__(
        self,
        seed: int,
        *,
        sabotage: str = "",
        on_etcd: bool = False,
        say: Callable[[str], None] = print,
    ) -> None:
        self.record = Record()
        self._rng = Random(seed)
        self._sabotage = sabotage
        self._say = say
        self._on_etcd = on_etcd
        self._stack = ExitStack()
        self._fleet: dict[str, Program] = {}
        self._web: Program
        self._traffic: Traffic
        self._root: Client
        self._cluster: ClusterProcesses | SecuredCluster
        self._members: list[Member]
        self._users: dict[str, dict[str, str]]

    def __enter__(self) -> Self:
        try:
            self._directory = Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="soak-")))
            self._start_cluster()
            self._web = self._start("web", "web")
            for name in FLEET:
                sabotage = self._sabotage if name == FLEET[0] else ""
                self._fleet[name] = self._start(name, "fleet", name, sabotage)
        except BaseException:
            self._stack.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def _start_cluster(self) -> None:
        """Start the members, and find the environment variables with which each user connects."""
        if self._on_etcd:
            self._cluster = self._stack.enter_context(ClusterProcesses(GENUINE, args=RETENTION))
            self._members = list(self._cluster.members.values())
            self._users = {
                name: {"ETCDCTL_ENDPOINTS": self._cluster.endpoints} for name in ("root", *roles.SERVICE_FLAGS)
            }
        else:
            self._cluster = self._stack.enter_context(SecuredCluster(self._directory, args=RETENTION))
            self._members = list(self._cluster)
            self._users = {"root": self._cluster.root_env, **roles.create_users(self._cluster)}

    def _start(self, name: str, module: str, *arguments: str) -> Program:
        """Start a module of this package, as the user who is named after it."""
        program = Program(name, self._directory, f"{__package__}.{module}", *arguments, env=self._users[module])
        self._stack.callback(program.kill)
        return program

    # running

    async def run(self, seconds: float) -> None:
        """Let everybody work under faults for so long, and judge.

        Raises:
            HistoryError: a promise was broken; says which ones.
        """
        async with (
            Client.from_env(self._users["root"], timeout=PATIENCE_SECONDS) as self._root,
            Client.from_env(self._users["traffic"], namespace=NAMESPACE) as kv,
            Registry(kv).discover("shop") as shop,
        ):
            self._traffic = Traffic(kv, self.record, shop)
            background = [asyncio.create_task(self._traffic.collect()), asyncio.create_task(self._measure())]
            giving = asyncio.create_task(self._traffic.give())
            try:
                await self._watched([*background, giving], self._storm(seconds))
                giving.cancel()
                await asyncio.wait({giving})
                await self._watched(background, self._settle())
                await self._end()
            except StoppedError as error:
                self.record.broken.append(str(error))
                self.record.end_ticks()
                self._read_fleet_logs()
                await self._ask_what_they_wait_for()
            finally:
                for task in (*background, giving):
                    task.cancel()
                await asyncio.wait({*background, giving})
        self.record.broken += self._denials()
        if found := self.record.check():
            text = [f"{len(found)} broken promises", *found[:20], str(self.record), *self._logs()]
            raise HistoryError("\n".join(text))

    async def _watched(self, others: Sequence[asyncio.Task[None]], work: Awaitable[None]) -> None:
        """Do something while others go on; what ends them ends this."""
        main = asyncio.ensure_future(work)
        await asyncio.wait({main, *others}, return_when=asyncio.FIRST_COMPLETED)
        for task in others:
            if task.done():
                main.cancel()
                task.result()
        await main

    async def _settle(self) -> None:
        def is_settled() -> bool:
            self._read_fleet_logs()
            return not self.record.missing()

        self.record.end_ticks()
        await self._traffic.until(is_settled, "the last tasks")

    def _read_fleet_logs(self) -> None:
        for program in self._fleet.values():
            self.record.read_log(program.name, program.log.read_text(errors="replace"))

    def _denials(self) -> list[str]:
        """Return each program's first denied request. One in the background is only logged, and stops nothing."""
        found = []
        for program in (*self._fleet.values(), self._web):
            if denial := re.search(r".*permission denied.*", program.log.read_text(errors="replace")):
                found.append(f"the role of {program.name} lacks a permission: {denial[0]}")
        return found

    async def _end(self) -> None:
        """Stop all programs as a deployment does."""
        programs = (*self._fleet.values(), self._web)
        codes = await asyncio.gather(*(asyncio.to_thread(program.stop) for program in programs))
        self.record.exits = dict(zip((program.name for program in programs), codes, strict=True))

    async def _ask_what_they_wait_for(self) -> None:
        """Have the fleet, the servers' metrics and this process say in the logs where they stand."""
        stacks.write(asyncio.get_running_loop())
        for program in self._fleet.values():
            program.send(signal.SIGUSR2)
        for member in self._members:
            (self._directory / f"{member.name}.metrics").write_bytes(await asyncio.to_thread(_metrics, member))
        await asyncio.sleep(ANSWER_SECONDS)

    def _logs(self) -> Iterator[str]:
        """Keep the logs of a soak that failed, and yield the end of each."""
        kept = Path(tempfile.mkdtemp(prefix="soak-failed-"))
        for member in self._members:
            member.kill()
            shutil.copy(member.log_path, kept / f"{member.name}.log")
            shutil.copytree(member.data_dir, kept / member.name)
        shutil.copytree(self._directory, kept, dirs_exist_ok=True)
        yield f"all logs and the members' data are in {kept}"
        for program in (*self._fleet.values(), self._web):
            yield f"--- {program.name}\n{program.log.read_text(errors='replace')[-3000:]}"

    async def _measure(self) -> None:
        """Take note of everybody's memory."""
        while True:
            pids = {program.name: program.pid for program in self._fleet.values()}
            workers = [worker.metadata["pid"] for worker in self._traffic.shop.available]
            pids |= {f"web-{pid}": int(pid) for pid in workers}
            pids |= {one.name: one.pid for one in self._members if one.is_running}
            for name, pid in pids.items():
                if memory := memory_mib(pid):
                    self.record.memory_mib[name].append(memory)
            await asyncio.sleep(MEMORY_SECONDS)

    # faults

    async def _storm(self, seconds: float) -> None:
        """One fault after the other, each kind at least once; the cluster restarts after a third and two thirds."""
        await self._all_go_on("the start")
        began = time.monotonic()
        restarts = [seconds / 3, seconds * 2 / 3]
        bag = self._faults()
        while restarts or bag or time.monotonic() - began < seconds:
            if restarts and time.monotonic() - began >= restarts[0]:
                restarts.pop(0)
                fault = self._restart_cluster
            else:
                bag = bag or self._faults()
                fault = bag.pop()
            at = time.monotonic()
            what = await fault()
            over = time.monotonic()
            await self._all_go_on(what)
            await self._compare_members(what)
            self.record.faults.append(what)
            self._say(f"{at - began:6.0f} s  {what}; all went on {time.monotonic() - over:.1f} s later")

    def _faults(self) -> list[Callable[[], Coroutine[Any, Any, str]]]:
        """Return one fault of each kind, in any order."""
        kinds = (self._kill_leader, self._leave_alone, self._pause_web_worker, self._fork)
        return self._rng.sample(kinds, len(kinds))

    async def _all_go_on(self, what: str) -> None:
        """Wait until tasks of all kinds are done, and every web worker answers."""
        before = (await self._revision()), time.monotonic()

        def holds() -> bool:
            dead = [program.name for program in (*self._fleet.values(), self._web) if program.returncode is not None]
            if dead:
                raise StoppedError(f"{', '.join(dead)} ended by themselves after {what}")
            newest = {kind: max(self._traffic.latest[name, kind] for name in FLEET) for kind in KINDS}
            answered = [pid for pid, at in self._traffic.answered.items() if at > before[1]]
            return min(newest.values()) > before[0] and len(answered) == WORKERS

        await self._traffic.until(holds, f"that all go on after {what}")

    async def _compare_members(self, what: str) -> None:
        """Make sure that all members have the same keys and the same history, as far as none has compacted it."""
        async with AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(self._root_at(member)) for member in self._members]
            for _ in range(COMPARISONS):
                revision = await self._revision()
                # The read is linearizable, so each member has that revision afterwards.
                await asyncio.gather(*(client.range("none") for client in clients))
                # The leader compacts every second, so the hashes are requested concurrently, on open connections.
                hashes = await asyncio.gather(*(client.maintenance.hash_kv(revision=revision) for client in clients))
                if len({one.compact_revision for one in hashes}) == 1:
                    if len(set(hashes)) > 1:
                        raise StoppedError(f"the members differ at revision {revision} after {what}: {hashes}")
                    return
        raise StoppedError(f"the members did not compact alike after {what}: {hashes}")

    def _root_at(self, member: ServerProcess) -> Client:
        variables = self._users["root"] | {"ETCDCTL_ENDPOINTS": member.client_url}
        return Client.from_env(variables, timeout=PATIENCE_SECONDS)

    async def _revision(self) -> int:
        return (await self._root.range("none")).revision

    @contextmanager
    def _outage(self) -> Iterator[None]:
        began = time.time()
        yield
        self.record.outages.append((began, time.time()))

    async def _kill_leader(self) -> str:
        with self._outage():
            leader = await self._leader()
            leader.kill()
            await self._all_go_on("the leader's end")
        await asyncio.to_thread(leader.start)
        return f"{leader.name}, which led, was killed"

    async def _leader(self) -> Member:
        while True:
            for member in self._members:
                if (await self._root.maintenance.status(member.endpoint)).is_leader:
                    return member
            await asyncio.sleep(0.1)

    async def _restart_cluster(self) -> str:
        with self._outage():
            for member in self._members:
                member.kill()
            away = TTL * self._rng.uniform(0.5, 3)
            # The cluster stays down for this long.
            await asyncio.sleep(away)
            await asyncio.to_thread(self._cluster.start)
            await self._all_go_on("a restart of the cluster")
        return f"the cluster was away for {away:.0f} s"

    async def _leave_alone(self) -> str:
        """Pause all of the fleet but one, until that one does everything: so beyond the ttl of the others."""
        name = self._rng.choice(FLEET)
        others = [program for program in self._fleet.values() if program.name != name]
        revision = await self._revision()
        for program in others:
            program.send(signal.SIGSTOP)

        def does_all() -> bool:
            latest = min(self._traffic.latest[name, kind] for kind in KINDS)
            return latest > revision and list(self._traffic.owners.values()) == [name] * PARTITIONS

        await self._traffic.until(does_all, f"that {name} does everything while the others stand still")
        for program in others:
            program.send(signal.SIGCONT)
        return f"{name} was left alone"

    async def _pause_web_worker(self) -> str:
        """Stop a worker of the web service until nobody finds it any more."""
        shop = self._traffic.shop
        worker = self._rng.choice(shop.available)
        pid = int(worker.metadata["pid"])
        os.kill(pid, signal.SIGSTOP)
        try:
            await self._traffic.until(lambda: worker not in shop.available, "that a silent web worker is not found")
        finally:
            os.kill(pid, signal.SIGCONT)
        return "a web worker stood still"

    async def _fork(self) -> str:
        name = self._rng.choice(FLEET)
        revision = await self._revision()
        self._fleet[name].send(signal.SIGUSR1)
        child = f"child-of-{name}"
        latest = self._traffic.latest
        await self._traffic.until(lambda: latest[child, "number"] > revision, f"the number of a {child}")
        # Cron does not share runs fairly: on a busy machine, one process can win them all. Pause the other processes,
        # so that the child gets a run.
        with self._outage():
            for program in self._fleet.values():
                program.send(signal.SIGSTOP)
            try:
                await self._traffic.until(lambda: latest[child, "tick"] > revision, f"the cron run of a {child}")
            finally:
                for program in self._fleet.values():
                    program.send(signal.SIGCONT)
        return f"a {child} worked"
