"""How a channel waits for the start of an embedded server, and reports its failure. In virtual time."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from kvserver.errors import Code
from recipes.client.transport.embedded import POLL_SECONDS, EmbeddedDialer, RestartError, StartError
from recipes.errors import ClientError
from tests.support.virtual_time import elapsed, in_virtual_time


@in_virtual_time()
async def test_failed_start_is_an_outage_only_after_the_server_has_been_reached(tmp_path: Path) -> None:
    dialer = EmbeddedDialer(str(tmp_path))
    connection = Mock()
    dialer.try_connect = Mock(side_effect=[StartError("disk full"), None, None, connection, StartError("disk full")])
    with pytest.raises(ClientError, match="disk full") as raised:
        await dialer.dial()
    assert raised.value.code == Code.ABORTED
    assert (await dialer.dial(), elapsed()) == (connection, round(2 * POLL_SECONDS, 3))
    with pytest.raises(RestartError, match="disk full"):
        await dialer.dial()
