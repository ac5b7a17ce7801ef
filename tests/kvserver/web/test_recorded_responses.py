"""A node answers the recorded requests as etcd 3.7.4 did: status, headers and bodies."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from kvserver.config import Config
from kvserver.config.flag_parsing import address_of
from kvserver.server import Server
from tests.kvserver.web.steps import DIFFERENT, RECORDED, STEPS, comparable, run_step

pytestmark = pytest.mark.slow


async def answers_of_a_node(directory: Path) -> list[dict[str, object]]:
    config = Config(
        data_dir=str(directory / "data"),
        listen_client_urls=("http://127.0.0.1:0",),
        advertise_client_urls=("http://127.0.0.1:1",),
        # Listen on a Unix socket, because a different peer port would change the member id and the cluster id.
        listen_peer_urls=(f"unix://{directory}/peer",),
        cors=("*",),  # This is etcd's default.
    )
    async with Server(config) as server:
        address = address_of(server.client_url)

        def run_all() -> list[dict[str, object]]:
            return [run_step((address.host, address.port), step) for step in STEPS]

        return await asyncio.to_thread(run_all)


@pytest.fixture(scope="module")
def answers(tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, object]]:
    return asyncio.run(answers_of_a_node(tmp_path_factory.mktemp("node")))


RECORDED_ANSWERS: list[dict[str, object] | None] = json.loads(RECORDED.read_text())


def test_recorded_etcd_gateway_fixture_has_one_response_per_scripted_request() -> None:
    assert len(RECORDED_ANSWERS) == len(STEPS)


@pytest.mark.parametrize("number", range(len(STEPS)))
def test_gateway_response_matches_the_recorded_etcd_response(number: int, answers: list[dict[str, object]]) -> None:
    step = STEPS[number]
    ours, recorded = comparable(answers[number]), RECORDED_ANSWERS[number]
    if (step.path, step.body) in DIFFERENT:
        assert recorded is None or ours != comparable(recorded), "there is no difference to list any more"
    else:
        assert recorded is not None
        assert ours == comparable(recorded), f"{step.method} {step.path} {step.body}"
