"""The same HTTP requests on both servers, made with curl: status, content type and JSON body are the same.

Different by intent: ``/v3alpha/`` is served here, ``/version`` also names this program's version, errors carry what
clients written for 3.5 read besides, and an enum's name that does not exist is an error. How a JSON library words that
a value does not fit is not compared.
"""

from __future__ import annotations

import re
from collections import Counter

import pytest

from tests.compatibility.differential.gateway_steps import A, B, C, b64, curl, post
from tests.compatibility.differential.harness import (
    Outcome,
    Pair,
    Scenario,
    Side,
    Step,
    cases,
    hide_in,
    newer,
)

pytestmark = pytest.mark.slow


def request(method: str, path: str, *args: str, hide: tuple[str, ...] = ()) -> Step:
    """Make any request."""

    def run(side: Side) -> Outcome:
        status, content_type, body = curl(side, "-X", method, side.server.client_url + path, *args)
        # etcd 3.7 adds this parameter to its metrics page. It is ignored, because no metric name needs escaping.
        content_type = content_type.removesuffix("; escaping=underscores")
        return {"status": status, "content type": content_type, "body": hide_in(body, hide)}

    return Step(f"{method} {path} {' '.join(args)}".strip(), run)


WORDS = (r'("error":"(?:[^"\\]|\\.)*",)?"code":3,.*',)


KV = Scenario(
    "gateway kv",
    [
        post("/v3/kv/put", {"key": A, "value": b64("1")}),
        post("/v3/kv/put", {"key": B, "value": b64("2")}),
        post("/v3/kv/put", {"key": A, "value": b64("3"), "prev_kv": True}),
        post("/v3/kv/put", {"key": A, "value": b64("4"), "prevKv": True}),
        post("/v3/kv/put", {"key": A}, name="put no value"),
        post("/v3/kv/put", {}),
        post("/v3/kv/put", {"key": A, "lease": "77"}),
        post("/v3/kv/put", {"key": A, "lease": 77}),
        post("/v3/kv/put", {"key": A, "ignore_value": True, "value": A}),
        post("/v3/kv/put", {"key": A, "unknown_field": 5}),
        post("/v3/kv/range", {"key": A}),
        post("/v3/kv/range", {"key": B, "serializable": True}),
        post("/v3/kv/range", {"key": b64("nothing")}),
        post("/v3/kv/range", {"key": b64(b"\0"), "range_end": b64(b"\0")}),
        post("/v3/kv/range", {"key": b64(b"\0"), "rangeEnd": b64(b"\0"), "limit": 1}),
        post("/v3/kv/range", {"key": b64(b"\0"), "range_end": b64(b"\0"), "limit": "1", "sort_order": "DESCEND"}),
        post("/v3/kv/range", {"key": b64(b"\0"), "range_end": b64(b"\0"), "sort_target": "MOD", "sort_order": 2}),
        post("/v3/kv/range", {"key": b64(b"\0"), "range_end": b64(b"\0"), "keys_only": True}),
        post("/v3/kv/range", {"key": b64(b"\0"), "range_end": b64(b"\0"), "count_only": True}),
        post("/v3/kv/range", {"key": A, "revision": "<<r+1>>"}, name="range of the past"),
        post("/v3/kv/range", {"key": A, "revision": "1"}),
        post("/v3/kv/range", {"key": A, "revision": "999999"}),
        post("/v3/kv/range", {}),
        post("/v3/kv/range", ""),
        post("/v3/kv/range", "{bad", hide=WORDS),
        post("/v3/kv/range", "[]", hide=WORDS),
        post("/v3/kv/range", {"key": "!!"}, hide=WORDS),
        post("/v3/kv/range", {"key": 5}, hide=WORDS),
        post("/v3/kv/range", {"key": A, "limit": "x"}, hide=WORDS),
        post("/v3/kv/range", {"key": None}),
        post("/v3beta/kv/range", {"key": A}),
        post("/v3/kv/deleterange", {"key": B, "prev_kv": True}),
        post("/v3/kv/deleterange", {"key": B}),
        post("/v3/kv/deleterange", {}),
        post(
            "/v3/kv/txn",
            {
                "compare": [{"key": A, "result": "EQUAL", "target": "VALUE", "value": b64("4")}],
                "success": [
                    {"request_put": {"key": C, "value": b64("x")}},
                    {"requestRange": {"key": A}},
                    {"request_delete_range": {"key": C}},
                ],
                "failure": [{"request_range": {"key": B}}],
            },
            name="txn put and delete of one key",
        ),
        post(
            "/v3/kv/txn",
            {
                "compare": [{"key": A, "target": "MOD", "result": "GREATER", "mod_revision": "1"}],
                "success": [
                    {"request_put": {"key": C, "value": b64("x")}},
                    {"requestRange": {"key": A}},
                    {"request_delete_range": {"key": b64("zz")}},
                    {"request_txn": {"success": [{"request_range": {"key": C}}]}},
                ],
            },
            name="txn",
        ),
        post("/v3/kv/txn", {"success": [{}]}),
        post("/v3/kv/txn", {}),
        post("/v3/kv/compaction", {"revision": "<<r+1>>"}, name="compaction"),
        post("/v3/kv/compaction", {"revision": "<<r+1>>", "physical": True}, name="compaction again"),
        post("/v3/kv/compaction", {"revision": 999999}),
        *newer(
            "refusals of the gateway are JSON",
            request("GET", "/v3/kv/range"),
            request("PUT", "/v3/kv/range"),
            request("POST", "/v3/kv/nothing", "-d", "{}"),
            request("POST", "/v3/nothing", "-d", "{}"),
        ),
        request("GET", "/nothing"),
        request("OPTIONS", "/v3/kv/range"),
    ],
)

REST = Scenario(
    "gateway",
    [
        post("/v3/lease/grant", {"TTL": "100", "ID": "4242"}),
        post("/v3/lease/grant", {"TTL": 100, "ID": 4242}, name="lease grant again"),
        post("/v3/lease/grant", {"TTL": 100}, capture={"lease": r'"ID":"(\d+)"'}),
        post("/v3/lease/grant", {}, capture={"zero": r'"ID":"(\d+)"'}, name="lease grant without TTL"),
        post("/v3/lease/grant", {"TTL": "9000000001"}),
        post("/v3/kv/put", {"key": A, "lease": "4242"}),
        post("/v3/lease/timetolive", {"ID": "4242", "keys": True}, hide=(r'"TTL":"\d+"',)),
        post("/v3/kv/lease/timetolive", {"ID": "4242"}, hide=(r'"TTL":"\d+"',)),
        post("/v3/lease/timetolive", {"ID": "99"}),
        post("/v3/lease/keepalive", {"ID": "4242"}),
        post("/v3/lease/keepalive", {"ID": "99"}),
        post("/v3/lease/keepalive", {"ID": "<<lease:d>>"}, name="keepalive of a chosen id"),
        post("/v3/lease/leases", {}, hide=(r'"leases":.*',)),
        post("/v3/lease/revoke", {"ID": "4242"}),
        post("/v3/lease/revoke", {"ID": "4242"}, name="lease revoke again"),
        post("/v3/kv/lease/revoke", {"ID": "99"}),
        post("/v3/kv/put", {"key": A, "value": b64("w1")}, name="put before watch"),
        post("/v3/kv/put", {"key": A, "value": b64("w2")}, name="put before watch 2"),
        post("/v3/watch", {"create_request": {"key": A, "start_revision": "<<r+1>>"}}, lines=2, name="watch"),
        post(
            "/v3/watch",
            {"create_request": {"key": A, "startRevision": "<<r+3>>", "prevKv": True, "filters": ["NODELETE"]}},
            lines=2,
            name="watch with prev_kv",
        ),
        post("/v3/watch", {"create_request": {"key": A, "start_revision": "1"}}, lines=2, name="watch compacted"),
        post("/v3/watch", {"create_request": {"key": B, "range_end": A}}, lines=1, name="watch an empty range"),
        *newer(
            "the form of a stream's last line",
            request(
                "POST",
                "/v3/watch",
                *("-H", "Grpc-Timeout: 1500m", "-d", '{"create_request":{"key":"YQ=="}}'),
                # Hide the error message, because it depends on whether etcd or its gateway notices the timeout first.
                hide=(r'(?<="code":4,"message":)"[^"]*"',),
            ),
        ),
        post("/v3/cluster/member/list", {}),
        post("/v3/cluster/member/list", {"linearizable": True}),
        post("/v3/maintenance/status", {}, hide=(r'"(version|dbSize\w*|raft\w*)":"[^"]*"',)),
        post("/v3/maintenance/alarm", {}),
        post("/v3/maintenance/alarm", {"action": "GET"}),
        post("/v3/maintenance/hash", {}, hide=(r'"hash":\d+',)),
        post("/v3/maintenance/defragment", {}),
        post("/v3/maintenance/transfer-leadership", {"targetID": "5"}),
        post("/v3/auth/status", {}),
        post("/v3/auth/authenticate", {"name": "root", "password": "x"}),
        post("/v3/auth/enable", {}),
        post("/v3/auth/disable", {}),
        post("/v3/auth/user/list", {}),
        post("/v3/auth/role/list", {}),
        post("/v3/auth/user/get", {"name": "x"}),
        post("/v3/auth/role/get", {"role": "x"}),
        post("/v3/auth/user/add", {}),
        post("/v3/auth/role/add", {}),
        post("/v3/auth/user/delete", {"name": "x"}),
        post("/v3/auth/user/changepw", {"name": "x"}),
        post("/v3/auth/user/grant", {"user": "x", "role": "y"}),
        post("/v3/auth/user/revoke", {"name": "x", "role": "y"}),
        post("/v3/auth/role/delete", {"role": "x"}),
        post("/v3/auth/role/grant", {"name": "x", "perm": {"key": A, "permType": "READ"}}),
        post("/v3/auth/role/revoke", {"role": "x", "key": A}),
        post("/v3/lease/grant", {"TTL": "600", "ID": "4097"}),
        post("/v3/lock/lock", {"name": b64("m"), "lease": "4097"}),
        post("/v3/lock/lock", {"name": b64("m"), "lease": "99"}),
        post("/v3/lock/unlock", {"key": b64("m/1001")}),
        post("/v3/lock/unlock", {}),
        post("/v3/election/leader", {"name": b64("e")}),
        post(
            "/v3/election/campaign", {"name": b64("e"), "lease": "4097", "value": A}, capture={"rev": r'"rev":"(\d+)"'}
        ),
        post("/v3/election/leader", {"name": b64("e")}, name="election leader"),
        post("/v3/election/observe", {"name": b64("e")}, lines=1),
        post(
            "/v3/election/proclaim",
            {"leader": {"name": b64("e"), "key": b64("e/1001"), "rev": "<<rev:d>>", "lease": "4097"}, "value": B},
            name="proclaim",
        ),
        post("/v3/election/proclaim", {}),
        post(
            "/v3/election/resign",
            {"leader": {"name": b64("e"), "key": b64("e/1001"), "rev": "<<rev:d>>", "lease": "4097"}},
            name="resign",
        ),
        post("/v3/election/resign", {}),
        request("GET", "/health"),
        request("GET", "/health?serializable=true"),
        request("GET", "/version", hide=(r'(,"kvserver":"[^"]*","spacePolicy":"auto")?}$',)),
        request("GET", "/metrics", hide=(r"(?s).*",)),
        request("POST", "/health", "-d", "{}"),
        request("GET", "/health/"),
        request("GET", "/health?exclude=NOSPACE"),
        *newer(
            "/livez and /readyz",
            *(
                request("GET", path)
                for path in (
                    *("/livez", "/livez?verbose", "/livez/serializable_read", "/livez/serializable_read?verbose"),
                    *("/livez/", "/livez/linearizable_read", "/livez?exclude=serializable_read&verbose"),
                    *("/readyz", "/readyz/data_corruption?verbose", "/readyz/non_learner?verbose"),
                    *("/readyz/linearizable_read?verbose&exclude=linearizable_read", "/readyz/nothing", "/readyz/"),
                    "/readyz?verbose&exclude=data_corruption&exclude=non_learner&exclude=linearizable_read&exclude=x",
                )
            ),
            request("POST", "/livez"),
            # Hide the CORS headers, because by default etcd allows every origin and kvserver does not.
            request("HEAD", "/readyz", "-I", hide=(r"Date: .*", r"(?<=Allowed\r\n)(Access-Control-.*\n)*")),
            request("POST", "/readyz/non_learner"),
        ),
    ],
)

# The byte counters are left out, because kvserver also counts the pings on the harness's own gRPC connection.
CALL_METRICS = re.compile(
    r"^((?:grpc_server_\w+|etcd_server_client_requests|etcd_mvcc_range)_total\S*) (\S+)$",
    re.MULTILINE,
)


def counted(step: Step, *ignored: str) -> Step:
    """Compare what a step adds to the metrics of calls, except for those whose names begin with one of ``ignored``."""

    def scrape(side: Side) -> Counter[str]:
        page = curl(side, side.server.client_url + "/metrics")[2]
        return Counter({name: int(float(value)) for name, value in CALL_METRICS.findall(page)})

    def run(side: Side) -> Outcome:
        before = scrape(side)
        step.run(side)
        return {name: str(count) for name, count in (scrape(side) - before).items() if not name.startswith(ignored)}

    return Step(step.name, run)


METRICS = Scenario(
    "metrics",
    newer(
        "the metrics of calls",
        counted(post("/v3/kv/put", {"key": A, "value": B})),
        counted(post("/v3/kv/put", "not JSON")),
        counted(post("/v3/kv/range", {"key": A})),
        # Some counters are excluded below, because etcd counts an error as a sent message, the end of a stream as a
        # received message, and the internal reads of an election as range requests.
        counted(post("/v3/kv/put", {"value": B}), "grpc_server_msg_sent"),
        counted(post("/v3/lease/keepalive", '{"ID":1}{"ID":2}'), "grpc_server_msg_received"),
        counted(post("/v3/election/leader", {"name": A}), "grpc_server_msg_sent", "etcd_mvcc_range"),
    ),
)

SCENARIOS = [KV, REST, METRICS]


@pytest.mark.parametrize(("scenario", "step"), cases(SCENARIOS))
def test_json_gateway_responses_match_the_genuine_server(pair: Pair, scenario: Scenario, step: Step) -> None:
    ours, genuine = pair.run(scenario)[step.name]
    assert ours == genuine
