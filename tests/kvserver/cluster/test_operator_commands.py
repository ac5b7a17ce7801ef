"""What an operator sees of a real cluster that heals itself. ``trials`` has the cases that take longer."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path

import pytest

from recipes.ctl.console.options import Options
from recipes.ctl.console.server import Console
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from recipes.sync import Lock
from tests.kvserver.cluster.machines import JoiningProcess, Machines, context_of
from tests.kvserver.cluster.trials import kvctl, voters, wait_replaced
from tests.recipes.ctl.console.form_client import FormClient
from tests.support.waiting import SECONDS_MAX, until

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.release]

PATIENT = ("--command-timeout=60s", "--dial-timeout=60s")


async def members_page(machine: JoiningProcess) -> str:
    env = machine.admin_env()
    connection = ClusterAccess(
        (machine.client_url,), tls=context_of(env), http_tls=context_of(env), timeout=SECONDS_MAX
    )
    async with Console(connection, Options(port=0)) as console:
        person = FormClient(console.url)
        await person.get("/members")
        return person.text


def test_member_list_shows_a_stopped_voter_as_unreachable_until_a_standby_member_replaces_it(tmp_path: Path) -> None:
    with Machines(tmp_path, args=["--replace-after=1s"]) as machines:
        first = machines["m1"]
        before = voters(first)
        machines["m3"].stop()

        def shows(pattern: str, *flags: str) -> bool:
            done = kvctl(first, "member", "list", *flags)
            return bool(re.search(pattern, done.stdout + done.stderr, re.DOTALL))

        until(lambda: shows(r"false, voter \(silent for \d+ s\).*Waiting: m3 .* there is no spare"))
        page = r"self-healing.*Self-healing is waiting m3.*unreachable for \d"
        until(lambda: re.search(page, asyncio.run(members_page(first))))
        spare = machines.add("m4").start()
        with spare.client() as kv, Lock(kv, "a spare serves everything"):
            assert kv.get("nothing") is None
        wait_replaced(first, before)
        until(lambda: shows(r"ROLE.*leader", "-w", "table"))
        assert "must be odd" in kvctl(first, "cluster", "resize", "4", *PATIENT).stderr
        assert "such as 3 or 5" in kvctl(first, "cluster", "resize", "many").stderr
        assert kvctl(first, "cluster", "resize", "5", *PATIENT).stdout == "Cluster size set to 5\n"
        until(lambda: shows("3 of 5 machines vote: start 2 more"))
