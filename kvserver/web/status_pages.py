"""The plain pages of a member: health, version, metrics, members.

Each page is a function from an exchange to its answer, written after etcd's: same bodies, same status, same headers.
``/livez`` and ``/readyz`` are those of etcd 3.7.

Not here: RPCs (``gateway``), which path leads where (``site``).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING
from urllib.parse import parse_qs

import orjson

from kvserver.errors import NO_VOTE_YET, UserEmptyError
from kvserver.metrics import CONTENT_TYPE, Metrics, Value
from kvserver.proto.rpc_pb2 import MemberListRequest, MemberListResponse
from kvserver.version import version_page
from kvserver.web.exchange import FAILURE_TYPE, JSON_TYPE, TEXT_TYPE, Exchange

if TYPE_CHECKING:
    from kvserver.node.service import NodeService

log = logging.getLogger("kvserver.web.pages")

ALLOW_GET = b"Allow: GET\r\n"
Query = Mapping[str, list[str]]
Check = Callable[[], str]
"""A check of ``/livez`` or ``/readyz``: what is wrong, or nothing."""


def query_of(exchange: Exchange) -> Query:
    """Return the parameters of the request's query."""
    return parse_qs(exchange.start_line.path.partition("?")[2], keep_blank_values=True)


class Pages:
    """The pages of one member.

    Args:
        node: the member.
        metrics: what ``/metrics`` shows.
    """

    def __init__(self, node: NodeService, metrics: Metrics) -> None:
        self._node = node
        self._metrics = metrics
        self._health_success = 0
        self._health_failures = 0
        self._checked: dict[tuple[str, ...], float] = {}
        self._checks_total: dict[tuple[str, ...], float] = {}
        metrics.add_source(self._samples)

    def _samples(self) -> Mapping[str, Value]:
        return {
            "etcd_server_health_success": self._health_success,
            "etcd_server_health_failures": self._health_failures,
            "etcd_server_healthcheck": self._checked,
            "etcd_server_healthchecks_total": self._checks_total,
            "etcd_cluster_version": {(self._node.cluster_version.rpartition(".")[0],): 1},
            "etcd_server_id": {(f"{self._node.member_id:x}",): 1},
        }

    @property
    def users_enabled(self) -> bool:
        """Whether authentication is enabled."""
        return self._node.users.enabled

    def _health_of(self, serializable: bool, exclude: frozenset[str]) -> str:
        """Return why the member is not healthy, or nothing; counts and logs it."""
        healthy, reason = self._node.healthy(serializable, exclude)
        if healthy:
            self._health_success += 1
            return ""
        self._health_failures += 1
        log.warning("serving unhealthy: %s", reason)
        return reason or "unhealthy"

    def health(self, exchange: Exchange) -> None:
        """``/health``: whether this member serves; 503 when not."""
        query = query_of(exchange)
        exclude = frozenset(name for names in query.get("exclude", []) for name in names.split(","))
        reason = self._health_of(query.get("serializable", [""])[0] == "true", exclude)
        if reason:
            exchange.send_text(503, orjson.dumps({"health": "false", "reason": reason}).decode())
        else:
            exchange.send_body(200, TEXT_TYPE, b'{"health":"true","reason":""}')

    def livez(self, exchange: Exchange) -> None:
        """``/livez``: whether restarting this member would help."""
        self._checks(exchange, "livez", {"serializable_read": lambda: self._read(True)})

    def readyz(self, exchange: Exchange) -> None:
        """``/readyz``: whether this member can take traffic; a learner cannot."""
        self._checks(
            exchange,
            "readyz",
            {
                "data_corruption": self._corruption,
                "serializable_read": lambda: self._read(True),
                "linearizable_read": lambda: self._read(False),
                "non_learner": self._learner,
            },
        )

    def _learner(self) -> str:
        # Who restarts or drains one ready machine after the other would take a second vote away.
        if self._node.is_successor:
            return NO_VOTE_YET
        return "not supported for learner" if self._node.is_learner else ""

    def _corruption(self) -> str:
        healthy, _ = self._node.healthy(True, frozenset({"NOSPACE"}))
        return "" if healthy else "alarm activated: CORRUPT"

    def _read(self, serializable: bool) -> str:
        """Return why a read would fail, alarms aside; empty if it would not."""
        healthy, reason = self._node.healthy(serializable, frozenset({"NOSPACE", "CORRUPT"}))
        return "" if healthy else reason or "unhealthy"

    def _checks(self, exchange: Exchange, name: str, checks: dict[str, Check]) -> None:
        """Answer a page of checks: ``/name`` runs those that the query does not exclude, ``/name/check`` one."""
        query = query_of(exchange)
        one = exchange.start_line.path.partition("?")[0].removeprefix("/" + name)
        if one:
            check = checks.get(one.removeprefix("/"))
            if check is None:
                exchange.send_text(404, "404 page not found")
                return
            checks = {one.removeprefix("/"): check}
        else:
            excluded = {each for names in query.get("exclude", []) for each in names.split(",")}
            checks = {each: check for each, check in checks.items() if each not in excluded}
        problems = {each: check() for each, check in checks.items()}
        for each, problem in problems.items():
            self._checked[name, each] = not problem
            outcome = (name, each, "error" if problem else "success")
            self._checks_total[outcome] = self._checks_total.get(outcome, 0) + 1
        text = "".join(
            f"[-]{each} failed: {problem}\n" if problem else f"[+]{each} ok\n" for each, problem in problems.items()
        )
        if any(problems.values()):
            log.warning("/%s%s: %s", name, one, " ".join(text.split("\n")).strip())
            exchange.send_text(503, text)
        else:
            body = text + "ok\n" if "verbose" in query else "ok\n"
            exchange.send_body(200, FAILURE_TYPE, body.encode())

    def version(self, exchange: Exchange) -> None:
        """``/version``: of the server and of the cluster, and ours."""
        policy = {"spacePolicy": "auto"} if self._node.compacts_under_pressure else {}
        exchange.send_body(200, JSON_TYPE, orjson.dumps(version_page(self._node.cluster_version) | policy))

    def metrics(self, exchange: Exchange) -> None:
        """``/metrics`` in Prometheus's text format. The first scrape waits for a library, and nobody waits for it."""

        def send(loading: asyncio.Future[None] | None = None) -> None:
            try:
                if loading is not None:
                    loading.result()
                body = self._metrics.render()
            except Exception:
                log.exception("the metrics cannot be told")
                exchange.send_text(500, "Internal Server Error")
            else:
                exchange.send_body(200, f"Content-Type: {CONTENT_TYPE}\r\n".encode(), body)

        if self._metrics.is_loaded:
            send()
        else:
            asyncio.get_running_loop().run_in_executor(None, self._metrics.load).add_done_callback(send)

    def members(self, exchange: Exchange) -> None:
        """``/v2/members``: the members as etcd 2 showed them; old tools discover clusters by it."""
        if self.users_enabled:
            exchange.send_text(401, f"{UserEmptyError.message}; ask /v3/cluster/member/list with a token")
            return

        def done(result: object) -> None:
            if not isinstance(result, bytes):
                exchange.send_text(503, str(result))
                return
            members = [
                {
                    "id": f"{member.ID:x}",
                    "name": member.name,
                    "peerURLs": list(member.peerURLs),
                    "clientURLs": list(member.clientURLs),
                }
                for member in MemberListResponse.FromString(result).members
            ]
            headers = f"X-Etcd-Cluster-Id: {self._node.cluster_id:x}\r\n".encode() + JSON_TYPE
            exchange.send_body(200, headers, orjson.dumps({"members": members}) + b"\n")

        self._node.member_list(MemberListRequest(), done)
