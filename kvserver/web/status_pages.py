"""A member's status endpoints: health, version, metrics and members.

Each page is a function that responds to an exchange with the same body, status and headers as etcd. ``/livez`` and
``/readyz`` follow etcd 3.7.

Not here: RPCs (``gateway``) and path routing (``routing``).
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
"""A ``/livez`` or ``/readyz`` check: returns the problem, or an empty string."""


def query_of(exchange: Exchange) -> Query:
    """Return the request's query parameters."""
    return parse_qs(exchange.start_line.path.partition("?")[2], keep_blank_values=True)


class Pages:
    """The status pages of one member.

    Args:
        node: the member.
        metrics: the registry behind ``/metrics``.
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
        """Return why the member is unhealthy, or an empty string. Counts the result and logs a failure."""
        healthy, reason = self._node.healthy(serializable, exclude)
        if healthy:
            self._health_success += 1
            return ""
        self._health_failures += 1
        log.warning("serving unhealthy: %s", reason)
        return reason or "unhealthy"

    def health(self, exchange: Exchange) -> None:
        """``/health``: 200 if this member is serving, otherwise 503."""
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
        # Otherwise a rolling restart or drain, which waits for readiness, would take down a second voter.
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
        """Run health checks: ``/name`` runs all that the query does not exclude, and ``/name/check`` runs one."""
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
        """``/version``: the etcd server and cluster versions, and kvserver's own."""
        policy = {"spacePolicy": "auto"} if self._node.compacts_under_pressure else {}
        exchange.send_body(200, JSON_TYPE, orjson.dumps(version_page(self._node.cluster_version) | policy))

    def metrics(self, exchange: Exchange) -> None:
        """``/metrics`` in the Prometheus text format. The first scrape imports a library on a worker thread."""

        def send(loading: asyncio.Future[None] | None = None) -> None:
            try:
                if loading is not None:
                    loading.result()
                body = self._metrics.render()
            except Exception:
                log.exception("failed to render the metrics")
                exchange.send_text(500, "Internal Server Error")
            else:
                exchange.send_body(200, f"Content-Type: {CONTENT_TYPE}\r\n".encode(), body)

        if self._metrics.is_loaded:
            send()
        else:
            asyncio.get_running_loop().run_in_executor(None, self._metrics.load).add_done_callback(send)

    def members(self, exchange: Exchange) -> None:
        """``/v2/members``: the member list in etcd 2's format, which old tools use for discovery."""
        if self.users_enabled:
            exchange.send_text(401, f"{UserEmptyError.message}; use /v3/cluster/member/list with a token")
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
