"""Two clusters of three members, ours and genuine etcd, that are given the same command lines and the same troubles.

The members of both are named in the order of their ids, and the leader is put where a step wants it, so that outputs
can be compared line by line; ids, ports and what is measured are masked. What changes nothing is asked again until
both sides answer the same, for as long as anybody would wait: members learn of a change one after the other, and a busy
machine may bring another leader than the steps expect. ``kvctl`` is asked our cluster the same, and has to print what
etcdctl prints, if that is of the release that kvctl follows.
"""

from __future__ import annotations

import http.client
import io
import json
import re
import shlex
import subprocess
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import grpc

from kvserver.proto import rpc_pb2 as pb
from recipes.ctl.cli import main as kvctl
from recipes.ctl.core.usage import ETCDCTL_VERSION
from tests.compatibility.differential.harness import comparable_table, mask_measured, masked_log_line, text_of
from tests.support.clusters import ClusterProcesses, MemberProcess
from tests.support.etcd import etcdctl_environment, newest
from tests.support.processes import refusing_port

SECONDS_MAX = 30.0
PAUSE_SECONDS = 0.05


class ClusterSide:
    """One of the two clusters."""

    def __init__(self, name: str, cluster: ClusterProcesses) -> None:
        self.name = name
        self.cluster = cluster
        self.token = ""
        """Root's, once authentication is enabled."""
        self.ids = {member.name: member.founding_id for member in cluster.members.values()}
        self.cluster_id = self.status("m1").header.cluster_id

    def status(self, member: str) -> pb.StatusResponse:
        """Ask a member how it is.

        Raises:
            grpc.RpcError: it does not answer.
        """
        return self._call(self.cluster[member], "Maintenance/Status", pb.StatusRequest(), pb.StatusResponse)

    def _call(self, member: MemberProcess, method: str, request: object, response: type) -> object:
        with grpc.insecure_channel(member.endpoint) as channel:
            return channel.unary_unary(
                f"/etcdserverpb.{method}",
                request_serializer=lambda message: message.SerializeToString(),
                response_deserializer=response.FromString,
            )(request, timeout=5, metadata=[("token", self.token)] if self.token else [])

    def log_in(self, user: str, password: str) -> None:
        """Make the calls of this class as a user."""
        request = pb.AuthenticateRequest(name=user, password=password)
        self.token = self._call(self.cluster["m1"], "Auth/Authenticate", request, pb.AuthenticateResponse).token

    def lead(self, wanted: str) -> None:
        """Have a member lead, and all that run know it."""
        target = self.ids[wanted]
        deadline = time.monotonic() + SECONDS_MAX
        while time.monotonic() < deadline:
            running = [name for name in self.ids if self.cluster[name].is_running]
            try:
                leaders = {name: self.status(name).leader for name in running}
                if set(leaders.values()) == {target}:
                    return
                for name in running:
                    if leaders[name] == self.ids[name]:
                        request = pb.MoveLeaderRequest(targetID=target)
                        self._call(self.cluster[name], "Maintenance/MoveLeader", request, pb.MoveLeaderResponse)
            except grpc.RpcError:
                # The call can fail during an election, or while a member is starting, so retry it.
                pass
            time.sleep(PAUSE_SECONDS)
        raise AssertionError(f"{wanted} does not lead")

    def expand(self, text: str, *, decimal: bool = False) -> str:
        """Fill in ``{m1}`` (an id), ``{c1}`` (a client endpoint), ``{p1}`` (a peer URL), ``{all}`` (all endpoints).

        ``{nobody}`` is an endpoint that refuses connections.
        """

        def fill(match: re.Match[str]) -> str:
            kind, number = match.groups()
            if kind == "all":
                return self.cluster.endpoints
            if kind == "nobody":
                return f"127.0.0.1:{refusing_port()}"
            name = f"m{number}"
            if kind == "m":
                return str(self.ids[name]) if decimal else f"{self.ids[name]:x}"
            member = self.cluster[name]
            return member.endpoint if kind == "c" else member.peer_url

        return re.sub(r"\{(all|nobody|m|c|p)(\d*)\}", fill, text)

    def mask(self, text: str) -> str:
        """Replace what has to differ between the clusters."""
        names = [("cluster", self.cluster_id), *self.ids.items()]
        for name, number in sorted(names, key=lambda item: -item[1]):
            text = text.replace(f"{number:x}", f"<{name}>").replace(str(number), f"<{name}>")
        for name, member in self.cluster.members.items():
            text = text.replace(member.endpoint, f"<{name}'s clients>")
            text = text.replace(member.peer_url, f"<{name}'s peers>")
        return mask_measured(text)


@dataclass(frozen=True)
class Do:
    """Something done on both sides that is no command line; what it answers is compared."""

    name: str
    run: Callable[[ClusterSide], str | None]
    repeats: bool = False
    """Whether it changes nothing, so that it can be done again."""


@dataclass(frozen=True)
class Lead:
    """Have a member lead; the steps after it expect that."""

    member: str


@dataclass(frozen=True)
class Ctl:
    """An etcdctl command line.

    Attributes:
        line: the line; see :meth:`ClusterSide.expand`.
        at: which endpoints it is given.
        repeats: it changes nothing, so it can be asked again.
        kvctl: it is asked of kvctl too.
        adds: the name of the member that it adds.
        patient: repeated while the cluster calls itself unhealthy, as genuine etcd does before all of its members have
            been connected for five seconds.
    """

    line: str
    at: str = "{c1}"
    repeats: bool = True
    kvctl: bool = True
    adds: str = ""
    patient: bool = False


Step = Do | Lead | Ctl


def ask(line: str, *, formats: Sequence[str] = ("simple", "json", "fields", "table"), at: str = "{c1}") -> list[Step]:
    """Read something in several formats."""
    return [Ctl(f"{line} -w {name}", at) for name in formats]


def change(line: str, at: str = "{c1}", *, adds: str = "", patient: bool = True) -> Ctl:
    """Change something: done once."""
    return Ctl(line, at, repeats=False, kvctl=False, adds=adds, patient=patient)


def refused(line: str, at: str = "{c1}") -> Ctl:
    """Try to change something, in vain."""
    return Ctl(line, at, kvctl=False)


def post(path: str, body: str, at: str = "{c1}") -> Do:
    """Send JSON to the gateway; ``body`` has single quotes for double ones."""

    def send(side: ClusterSide) -> str:
        connection = http.client.HTTPConnection(side.expand(at), timeout=SECONDS_MAX)
        try:
            connection.request("POST", f"/v3/{path}", side.expand(body, decimal=True).replace("'", '"'))
            response = connection.getresponse()
            return f"{response.status}\n{_in_order(side.mask(text_of(response.read())))}"
        finally:
            connection.close()

    return Do(f"POST {path} {body} to {at}", send, repeats=True)


def run(sides: tuple[ClusterSide, ClusterSide], steps: Sequence[Step]) -> list[str]:
    """Run steps on both sides, and answer how the sides differ, by step."""
    differences = []
    leader = ""
    with ThreadPoolExecutor(2) as threads:

        def lead() -> None:
            list(threads.map(ClusterSide.lead, sides, [leader, leader]))

        for step in steps:
            if isinstance(step, Lead):
                leader = step.member
                lead()
                continue
            # After the first difference, later steps probably differ as a consequence, so do not wait long for them to
            # agree.
            patience = SECONDS_MAX if not differences else 2.0
            deadline = time.monotonic() + patience
            while True:
                ours, genuine = threads.map(_outcome, sides, [step, step])
                if ours == genuine or time.monotonic() > deadline or not step.repeats:
                    break
                time.sleep(PAUSE_SECONDS)
                lead()
            if ours != genuine:
                name = step.line if isinstance(step, Ctl) else step.name
                differences.append(f"$ {name}\n--- genuine\n{genuine}\n--- ours\n{ours}\n")
    return differences


def _outcome(side: ClusterSide, step: Do | Ctl) -> str:
    if isinstance(step, Do):
        try:
            return step.run(side) or ""
        except Exception as error:
            return f"on {side.name}: {error!r}"
    words = [f"--endpoints={side.expand(step.at)}", *shlex.split(side.expand(step.line))]
    text = _etcdctl(side, words, step)
    if step.kvctl and side.name == "ours" and newest().version == ETCDCTL_VERSION:
        other = _kvctl(side, words)
        if other != text:
            return f"etcdctl\n{text}\nkvctl\n{other}"
    return text


def _etcdctl(side: ClusterSide, words: list[str], step: Ctl) -> str:
    deadline = time.monotonic() + SECONDS_MAX
    while True:
        done = subprocess.run(
            [newest().etcdctl, *words], capture_output=True, env=_environment(), timeout=SECONDS_MAX, check=False
        )
        if not step.patient or b"unhealthy cluster" not in done.stderr or time.monotonic() > deadline:
            break
        time.sleep(PAUSE_SECONDS)
    if step.adds:
        found = re.search(rb"Member +([0-9a-f]+) added", done.stdout)
        if found is not None:
            side.ids[step.adds] = int(found[1], 16)
    return _shown(side, done.returncode, done.stdout, done.stderr)


def _kvctl(side: ClusterSide, words: list[str]) -> str:
    out, err = io.BytesIO(), io.BytesIO()
    code = kvctl(words, io.BytesIO(), out, err, _environment())
    return _shown(side, code, out.getvalue(), err.getvalue())


def _environment() -> dict[str, str]:
    environment = etcdctl_environment("")
    del environment["ETCDCTL_ENDPOINTS"]
    return environment


def _shown(side: ClusterSide, code: int, stdout: bytes, stderr: bytes) -> str:
    text = _in_order(side.mask(text_of(stdout)))
    errors = [line for line in text_of(stderr).splitlines() if masked_log_line(line) == line]
    return "\n".join((f"exit {code}", text, *map(side.mask, errors)))


def _in_order(text: str) -> str:
    """Order members by name: a new one's id, and so its place, is different on each side."""
    if text.startswith(("{", "[")):
        try:
            document = json.loads(re.sub(r"(?<=[:\[,])(<[^>\"]*>)", r'"\1"', text))
        except ValueError:
            return text
        for items in (document.get("members", []) if isinstance(document, dict) else document,):
            items.sort(key=json.dumps)
        return json.dumps(document, indent=1)
    text = re.sub(r" +", " ", text)
    if text.startswith(("+", "┌")):
        text = comparable_table(text)
    text = re.sub(r'(?<=ETCD_INITIAL_CLUSTER=")[^"]*', lambda found: ",".join(sorted(found[0].split(","))), text)
    return "\n".join(sorted(text.split("\n")))
