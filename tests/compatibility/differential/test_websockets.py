"""The same messages on a WebSocket to each server: the frames that come back are the same."""

from __future__ import annotations

import json
from contextlib import closing

import pytest
import websocket

from tests.compatibility.differential.gateway_steps import A, B, post
from tests.compatibility.differential.harness import (
    STEP_SECONDS_MAX,
    Outcome,
    Pair,
    Scenario,
    Side,
    Step,
    cases,
    newer,
    text_of,
)
from tests.kvserver.web.support import needs_websockets

pytestmark = [pytest.mark.slow, needs_websockets]


def conversation(name: str, path: str, *actions: dict[str, object] | bytes | Step) -> Step:
    """Open a WebSocket, read one frame after each action, and end with a ping and the closing handshake.

    An action is a request, the payload of a binary message, or a step whose effect the socket is to report.
    """

    def run(side: Side) -> Outcome:
        url = side.server.client_url.replace("http", "ws", 1) + path
        with closing(websocket.create_connection(url, STEP_SECONDS_MAX, subprotocols=["Bearer", "token"])) as socket:
            frames = []
            for action in actions:
                if isinstance(action, Step):
                    action.run(side)
                elif isinstance(action, bytes):
                    socket.send_binary(action)
                else:
                    socket.send(json.dumps(action))
                frames.append(socket.recv_frame())
            socket.ping("there?")
            frames.append(socket.recv_frame())
            socket.send_close()
            frames.append(socket.recv_frame())
            socket.shutdown()
        shown = [f"opcode {frame.opcode}, final {frame.fin}: {text_of(frame.data)}" for frame in frames]
        return {"subprotocol": str(socket.subprotocol), "frames": "\n".join(shown)}

    return Step(name, run)


STREAMS = Scenario(
    "WebSockets",
    newer(
        "the gateway's JSON",
        conversation(
            "watches",
            "/v3/watch",
            {"create_request": {"key": A}},
            json.dumps({"create_request": {"key": B, "watch_id": 7, "prev_kv": True}}).encode(),
            post("/v3/kv/put", {"key": B, "value": A}),
            post("/v3/kv/deleterange", {"key": B}),
            {"progress_request": {}},
            {"cancel_request": {"watch_id": 7}},
            {"create_request": {"key": B, "range_end": A}},
        ),
        conversation("the older prefix", "/v3beta/watch", {"create_request": {"key": A}}),
        post("/v3/lease/grant", {"ID": 5, "TTL": 60}),
        conversation("renewals", "/v3/lease/keepalive", {"ID": 5}, {"ID": "5"}, {"ID": 6}),
    ),
)


@pytest.mark.parametrize(("scenario", "step"), cases([STREAMS]))
def test_websocket_frames_match_the_genuine_server(pair: Pair, scenario: Scenario, step: Step) -> None:
    ours, genuine = pair.run(scenario)[step.name]
    assert ours == genuine
