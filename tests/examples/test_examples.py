"""Every example runs, and prints what its docstring says: the lines after ``It prints::``."""

from __future__ import annotations

import asyncio
import importlib
import os
import pkgutil
import subprocess
import sys
import textwrap

import pytest

import examples.pubsub
import examples.service
from recipes import Client, Topic
from recipes.testing import EmbeddedNode
from tests.support.processes import refusing_port

pytestmark = [pytest.mark.processes, pytest.mark.only_warnings, pytest.mark.one_server_suffices]

SECONDS = 60
PROGRAMS = sorted(
    module.name for module in pkgutil.iter_modules(examples.__path__) if not module.ispkg and module.name != "running"
)
SERVICE_PROGRAMS = sorted(module.name for module in pkgutil.iter_modules(examples.service.__path__))


def promised(name: str) -> str:
    """Return what an example's docstring says it prints."""
    text = importlib.import_module(f"examples.{name}").__doc__ or ""
    _, found, block = text.partition("It prints::\n")
    assert found, f"examples/{name}.py does not say what it prints"
    return textwrap.dedent(block).strip("\n") + "\n"


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.parametrize("name", PROGRAMS)
@pytest.mark.only_warnings(
    "examples/hotconfig: rejected version", "'examples-mail' is dead-lettered", "lost leadership of 'runner'"
)
async def test_example_output_matches_its_docstring_on_repeated_runs(
    name: str, kv: Client, capsys: pytest.CaptureFixture[str]
) -> None:
    for _ in range(2):
        async with asyncio.timeout(SECONDS):
            await importlib.import_module(f"examples.{name}").main(kv)
        assert capsys.readouterr().out == promised(name)


@pytest.mark.slow
@pytest.mark.parametrize("name", SERVICE_PROGRAMS)
@pytest.mark.only_warnings("config/search: rejected version")
def test_service_example_prints_its_documented_output_on_repeated_runs(name: str, kv_node: EmbeddedNode) -> None:
    command = [sys.executable, "-m", f"examples.service.{name}"]
    environ = {**os.environ, "KVCTL_ENDPOINTS": kv_node.endpoint, "KVCTL_COMMAND_TIMEOUT": "60s"}
    for _ in range(2):
        done = subprocess.run(command, env=environ, stdout=subprocess.PIPE, text=True, timeout=SECONDS, check=True)
        assert done.stdout == promised(f"service.{name}")


@pytest.mark.slow
@pytest.mark.asyncio
async def test_pubsub_example_resumes_at_the_start_of_a_partly_read_batch(
    kv: Client, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def publish_batch(topic: Topic, text: str) -> None:
        await topic.publish_many(["paid 7", "sent 7"] if text == "paid 7" else ["after the batch"])

    monkeypatch.setattr(Topic, "publish", publish_batch)
    async with asyncio.timeout(SECONDS):
        await examples.pubsub.main(kv)
    assert capsys.readouterr().out.endswith("resumed: paid 7\n")


def test_lock_example_runs_as_a_program_and_prints_its_documented_output(kv_node: EmbeddedNode) -> None:
    command = [sys.executable, "-m", "examples.lock", "--endpoints", kv_node.endpoint]
    done = subprocess.run(command, capture_output=True, text=True, timeout=SECONDS, check=True)
    assert done.stdout == promised("lock")


@pytest.mark.slow
def test_example_reports_an_unreachable_server_without_a_traceback() -> None:
    nowhere = f"127.0.0.1:{refusing_port()}"
    command = [sys.executable, "-m", "examples.lock", "--endpoints", nowhere]
    done = subprocess.run(command, capture_output=True, text=True, timeout=SECONDS, check=False)
    assert done.returncode == 1
    assert nowhere in done.stderr
    assert "Traceback" not in done.stderr
