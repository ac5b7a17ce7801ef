"""A client closes its TLS connection although the member does not take part in the shutdown."""

import asyncio
import os
import signal

import pytest

from recipes import Client
from tests.kvserver.cluster.machines import Machines, context_of
from tests.support.platforms import needs_linux
from tests.support.waiting import SECONDS_MAX

pytestmark = [pytest.mark.slow, pytest.mark.processes, needs_linux("several loopback addresses")]


def test_client_closes_while_its_member_is_frozen(tmp_path):
    async def close_while_frozen(member):
        kv = Client(member.client_url, tls=context_of(member.admin_env()), timeout=SECONDS_MAX)
        await kv.get("key")
        connection = kv._core.channel.open_connection
        os.kill(member.pid, signal.SIGSTOP)
        try:
            await kv.close()
        finally:
            os.kill(member.pid, signal.SIGCONT)
        assert connection.closed

    with Machines(tmp_path, size=1) as machines:
        asyncio.run(close_while_frozen(next(iter(machines))))
