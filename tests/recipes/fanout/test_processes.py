"""The layer and the managers in whole programs: imports, short-lived loops, forks, gevent and the exit."""

from __future__ import annotations

import os
import socket
import subprocess
import sys

import pytest

from recipes.testing import EmbeddedNode
from tests.support.platforms import needs_fork
from tests.support.suites import in_release

pytestmark = [pytest.mark.slow, pytest.mark.processes]

IMPORTS = """
import sys
import recipes.integrations.django.apps
from recipes import Service
from recipes.sync import Service

assert not {"channels", "socketio", "msgpack"} & sys.modules.keys()

sys.modules["channels"] = sys.modules["socketio"] = None
for module in "django.channels", "socketio":
    try:
        __import__(f"recipes.integrations.{module}")
    except ModuleNotFoundError as error:
        print(str(error).split()[-1])
"""

LOOP_PER_CALL = """
import asyncio, os, psutil
from recipes.integrations.django.channels import ChannelLayer
from recipes.integrations.socketio import AsyncManager

layer, manager = ChannelLayer(timeout=60), AsyncManager(write_only=True, timeout=60)

def exchange(channel, number):
    asyncio.run(manager.emit("news", number))
    for name in channel, "jobs":
        asyncio.run(layer.send(name, {"number": number}))
        assert asyncio.run(layer.receive(name)) == {"number": number}
    return psutil.Process().num_fds() + psutil.Process().num_threads()

def work():
    channel = asyncio.run(layer.new_channel())
    usage = [exchange(channel, number) for number in range(20)]
    assert usage[-1] <= usage[0] + 2, usage
    return channel

of_master = work()
if os.fork() == 0:
    work()
    asyncio.run(layer.send(of_master, {"from": "worker"}))
    os._exit(0)
assert os.wait()[1] == 0
print(asyncio.run(layer.receive(of_master))["from"])
"""

PRELOADED_SERVER = """
import sys
if "patched" in sys.argv:
    from gevent import monkey
    monkey.patch_all()
import os, socketio
from recipes.integrations.socketio import Manager

server = socketio.Server(async_mode=sys.argv[1], client_manager=Manager(timeout=60))
packets = server.eio.create_queue()
server.eio.send_packet = lambda _, packet: packets.put(packet.data)
server.emit("news", "from the master")

has_connected, report_connected = os.pipe()
if (worker := os.fork()) == 0:
    os.close(report_connected)
    os.read(has_connected, 1)
    for number in range(3):
        server.emit("news", number)
    os._exit(0)

server.eio.handlers["connect"]("socket", {})
server.eio.handlers["message"]("socket", "0")
packets.get(timeout=60)
os.write(report_connected, b"!")
for _ in range(3):
    print(packets.get(timeout=60))
os.waitpid(worker, 0)
"""

EXIT_IN_OUTAGE = """
from recipes.integrations._fanout import writer
from recipes.integrations.socketio import Manager

writer.EXIT_SECONDS = 0
Manager(write_only=True, timeout=0.01).emit("news", 1)
"""


def run(endpoint: str, program: str, *args: str) -> tuple[list[str], str]:
    """Return the lines of a program's output, and its errors."""
    variables = {**os.environ, "KVCTL_ENDPOINTS": endpoint, "KVCTL_COMMAND_TIMEOUT": "60s"}
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", program, *args]
    result = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=200)
    assert result.returncode == 0, result.stderr
    return result.stdout.splitlines(), result.stderr


def test_only_the_integrations_import_their_libraries_and_name_a_missing_extra(node: EmbeddedNode) -> None:
    assert run(node.endpoint, IMPORTS) == (["[channels]", "[socketio]"], "")


@needs_fork
def test_a_new_loop_for_each_call_leaks_nothing_before_and_after_a_fork(node: EmbeddedNode) -> None:
    assert run(node.endpoint, LOOP_PER_CALL) == (["worker"], "")


@needs_fork
@pytest.mark.parametrize("mode", ["threading", "gevent patched", in_release("gevent"), in_release("threading patched")])
def test_forked_servers_receive_each_others_events_and_exit_silently(node: EmbeddedNode, mode: str) -> None:
    assert run(node.endpoint, PRELOADED_SERVER, *mode.split()) == ([f'2["news",{number}]' for number in range(3)], "")


def test_a_process_that_exits_with_unsent_events_warns() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        _, errors = run(f"127.0.0.1:{silent.getsockname()[1]}", EXIT_IN_OUTAGE)
    assert "the process exits with messages" in errors
