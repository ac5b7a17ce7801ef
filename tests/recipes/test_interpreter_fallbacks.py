"""What happens where an interpreter trick does not work. docs/architecture.md lists them."""

from __future__ import annotations

from importlib import import_module
from unittest.mock import Mock

import pytest

from recipes import sync
from recipes._core.blocking import with_statement
from recipes._runtime.event_loops import uwsgi_master
from tests.recipes.integrations.backends import Backend
from tests.recipes.integrations.conftest import register


@pytest.fixture
def client(node, namespace):
    with sync.Client(node.endpoint, namespace=namespace, timeout=30) as client:
        yield client


def test_with_statement_is_recognized_by_its_opcode_or_else_uses_the_plain_methods(client, monkeypatch):
    recognized = []
    bind = with_statement.WithStatement.bind
    monkeypatch.setattr(with_statement.WithStatement, "bind", lambda self: recognized.append(self) or bind(self))

    def hold() -> None:
        with pytest.raises(ZeroDivisionError), sync.Lock(client, "report"):
            assert client.range("report/", prefix=True)
            raise ZeroDivisionError
        assert not client.range("report/", prefix=True)

    hold()
    assert len(recognized) == 1
    monkeypatch.setattr(with_statement, "_LOOKS_UP_EXIT", None)
    hold()
    assert len(recognized) == 1


@pytest.mark.parametrize("library", ["httpx", "httpx2"])
def test_httpx_transport_streams_the_response_if_no_client_is_on_the_stack(client, library):
    httpx = import_module(library)
    truncating, working = Backend("truncate"), Backend()
    try:
        register(client, truncating.address, working.address)
        with import_module(f"recipes.integrations.{library}").Transport(client, trust_env=False) as transport:
            responses = [transport.handle_request(httpx.Request("GET", "http://payments/")) for _ in range(2)]
            outcomes = set()
            for response in responses:
                try:
                    outcomes.add(response.read().decode())
                except httpx.RemoteProtocolError:
                    outcomes.add("truncated")
    finally:
        truncating.stop()
        working.stop()
    assert outcomes == {working.address, "truncated"}
    assert len(working.received) == 1


def test_uwsgi_master_without_glibc_warns_and_names_the_option(monkeypatch, caplog):
    class OtherLibc:
        def __getitem__(self, name: str) -> None:
            raise AttributeError(name)

    monkeypatch.setattr(uwsgi_master.ctypes, "CDLL", lambda _: OtherLibc())
    uwsgi_master.park_during_forks(Mock())
    assert "start uWSGI with --lazy-apps" in caplog.text
