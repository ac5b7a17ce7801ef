"""``kvctl serve`` checks its ``--probes`` flag, and passes it to the service."""

from __future__ import annotations

import errno
import io
import sys
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from recipes import Service, sync
from recipes.ctl.cli import main
from recipes.ctl.core.exit_codes import EXIT_BAD_ARGS, EXIT_ERROR
from recipes.service.monitoring.probe_port import ProbePortError
from tests.support.processes import refusing_port

pytestmark = pytest.mark.slow


@pytest.fixture(params=["async", "sync"])
def serve(request, monkeypatch):
    """A mock in place of ``serve`` of the service ``application:service``."""

    async def ship(): ...

    def bill(): ...

    kind, handler, mock = (Service, ship, AsyncMock()) if request.param == "async" else (sync.Service, bill, Mock())
    service = kind("orders")
    service.task()(handler)
    monkeypatch.setattr(kind, "serve", mock)
    monkeypatch.setattr("logging.basicConfig", Mock())
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setitem(sys.modules, "application", SimpleNamespace(service=service))
    return mock


def kvctl_serve(*flags):
    output = io.BytesIO()
    arguments = ["serve", "application:service", f"--endpoints=127.0.0.1:{refusing_port()}", *flags]
    return main(arguments, io.BytesIO(), output, output, {}), output.getvalue().decode()


@pytest.mark.parametrize(("flags", "probes"), [([], None), (["--probes=9464"], "9464")])
def test_service_gets_the_address_of_the_probes(serve, flags, probes):
    with pytest.raises(SystemExit):
        kvctl_serve(*flags)
    serve.assert_called_once_with(pools=None, concurrency=None, register=None, probes=probes)


def test_invalid_address_of_the_probes_is_a_usage_error(serve):
    code, output = kvctl_serve("--probes=http")
    assert (code, "expected a port" in output) == (EXIT_BAD_ARGS, True)
    serve.assert_not_called()


def test_port_in_use_is_reported_without_a_traceback(serve):
    serve.side_effect = ProbePortError(errno.EADDRINUSE, "the port is in use")
    assert kvctl_serve("--probes=9464") == (EXIT_ERROR, "Error: the port is in use\n")
