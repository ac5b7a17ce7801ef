"""A service says what it ignores: declarations, environment variables, and writes that were never awaited."""

from __future__ import annotations

import asyncio
import gc
import inspect
import logging
import os
import subprocess
import sys
from unittest import mock

import pytest

import recipes
from recipes.client.transport.environment import config_of
from recipes.ctl.command_tree import GLOBAL_FLAGS
from recipes.service import connection as variables
from tests.recipes.discovery.both_apis import both_apis, entered
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

HARNESS_TESTS = """
from recipes.sync import Client, Lock, Service

svc = Service("shop")
locks = [Lock(client, "x") for client in (Client(), Client.from_env(), svc.client)]

def test_service(kv_service):
    kv_service(svc)
    svc.publish("events", "1")

def test_node(kv_node):
    Service("shop", endpoints=kv_node.endpoint).publish("events", "1")
"""


@pytest.fixture
def create(node, namespace, monkeypatch, caplog):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    monkeypatch.setenv("KVCTL_ENDPOINTS", node.endpoint)
    caplog.set_level(logging.INFO, "recipes.service")
    return lambda api, **options: api.Service("shop", **{"namespace": namespace, "ttl": 60, **options})


def warnings_in(caplog) -> list[str]:
    records = [record for record in caplog.records if record.name.startswith("recipes.service")]
    return [record.getMessage() for record in records if record.levelno >= logging.WARNING]


@both_apis
@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("register", "workers", "level"),
    [(None, True, "WARNING"), (None, False, "INFO"), (False, True, "INFO"), (True, True, None)],
)
async def test_serve_registers_only_on_request_and_otherwise_says_so(
    api, create, node, namespace, caplog, register, workers, level
):
    svc = create(api, workers=workers)
    svc.register(address="shop.invalid:80", check=None, drain=0)
    svc.task(name="jobs")(lambda: None)
    is_async = api is recipes
    serving = asyncio.ensure_future(
        svc.serve(register=register) if is_async else asyncio.to_thread(svc.serve, register=register)
    )
    try:
        await eventually(lambda: svc.health().ok)
        if register:
            async with node.client(namespace=namespace) as kv:
                await eventually(lambda: kv.get("services/shop/shop.invalid:80"))
    finally:
        await (svc.stop() if is_async else asyncio.to_thread(svc.stop))
        await serving
    levels = [record.levelname for record in caplog.records if "pass register=True" in record.getMessage()]
    assert levels == ([] if level is None else [level])


@pytest.mark.parametrize(
    ("options", "command"), [({"workers": False}, "`kvctl serve MODULE:NAME`"), ({"pools": ["web"]}, "--pools imports")]
)
def test_start_names_each_handler_that_another_process_must_run(create, caplog, options, command):
    svc = create(recipes.sync, **options)
    svc.task(name="resize", pool="imports")(lambda: None)
    svc.task(name="mail", pool="web")(lambda: None)
    with svc:
        (message,) = [text for text in caplog.messages if "needs another process" in text]
    assert command in message
    assert ("task 'resize'" in message, "task 'mail'" in message) == (True, "workers" in options)


@both_apis
@pytest.mark.asyncio
async def test_service_is_healthy_when_its_start_returns(api, create, caplog):
    svc = create(api)
    svc.task(name="jobs")(lambda: None)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("recipes.service.runtime.START_SECONDS", 60)
        for _ in range(3):
            async with entered(svc):
                assert svc.health().ok


@pytest.mark.parametrize(
    ("variable", "value", "remedy"),
    [
        ("KVCTL_ENDPOINT", "secret:1", "did you mean KVCTL_ENDPOINTS?"),
        ("KVCTL_AUTH_JWT_TOKEN", "secret", "kvctl serve"),
        ("KVCTL_ENDPOINTS", "secret:1", "Service(endpoints=) takes precedence"),
        ("KVCTL_XYZ", "secret", "unset it"),
    ],
)
def test_start_warns_once_of_a_variable_without_effect(create, node, monkeypatch, caplog, variable, value, remedy):
    monkeypatch.setenv(variable, value)
    with create(recipes.sync, endpoints=node.endpoint):
        (warning,) = warnings_in(caplog)
    assert variable in warning
    assert remedy in warning
    assert "secret" not in warning


def test_variables_that_apply_or_that_kvctl_sets_cause_no_warning(create, node, namespace, monkeypatch, caplog):
    for name, value in {"NAMESPACE": namespace, "FENCING_TOKEN": "7", "WRITE_OUT": "json", "TYPO": ""}.items():
        monkeypatch.setenv(f"KVCTL_{name}", value)
    with create(recipes.sync, endpoints=f"http://{node.endpoint}"):
        assert warnings_in(caplog) == []


def test_service_without_a_namespace_refuses_to_start_or_publish_if_the_environment_has_one(create, monkeypatch):
    monkeypatch.setenv("KVCTL_NAMESPACE", "staging/")
    svc = create(recipes.sync, namespace=None)
    for use in svc.start, lambda: svc.publish("events", "1"):
        with pytest.raises(ValueError, match="KVCTL_NAMESPACE is 'staging/'"):
            use()
    assert create(recipes.sync, namespace="").client.get("missing") is None


@pytest.mark.processes
def test_tests_with_the_harness_pass_although_the_shell_has_a_namespace(tmp_path):
    (tmp_path / "test_shop.py").write_text(HARNESS_TESTS)
    command = [sys.executable, "-m", "pytest", "-q", "-precipes.testing.plugin", "-pno:cacheprovider"]
    environment = {**os.environ, "KVCTL_NAMESPACE": "staging/", "KVCTL_ENDPOINTS": "127.0.0.1:1"}
    ended = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert "2 passed" in ended.stdout, ended.stdout


def test_known_variables_are_those_of_the_client_and_of_kvctl():
    read = set()

    class Environment(dict):
        def get(self, name, default=None):
            read.add(name)
            return default

    config_of(Environment(), None)
    assert {name.removeprefix("KVCTL_") for name in read if name.startswith("KVCTL_")} == variables._READ
    flags = {flag.name.upper().replace("-", "_") for flag in GLOBAL_FLAGS}
    assert flags == variables._READ | variables._KVCTL_CONNECTION | variables._KVCTL_ONLY


@pytest.mark.asyncio
@pytest.mark.parametrize("method", ["publish", "enqueue"])
async def test_write_that_a_plain_function_drops_is_an_error_that_names_from_thread(create, caplog, method):
    svc = create(recipes, workers=False)
    task = svc.task(name="jobs")(lambda: None)

    def write():
        return svc.publish("events", "1") if method == "publish" else task.enqueue()

    def endpoint() -> None:
        write()
        gc.collect()

    async with svc:
        assert await asyncio.to_thread(lambda: svc.from_thread(write()))
        assert warnings_in(caplog) == []
        with pytest.warns(RuntimeWarning, match=f"{method}' was never awaited"):
            await asyncio.to_thread(endpoint)
    (error,) = warnings_in(caplog)
    assert f"{method}() was called in a plain function" in error
    assert "svc.from_thread()" in error


def test_publish_is_a_coroutine_function_on_a_plain_thread_too(create):
    svc = create(recipes)
    assert inspect.iscoroutinefunction(svc.publish)
    assert inspect.iscoroutinefunction(recipes.Service.publish)
    assert list(inspect.signature(svc.publish).parameters)[:2] == ["topic", "value"]
    assert asyncio.run(svc.publish("events", "1")) > 0


def test_publish_can_be_mocked_like_any_async_method(create):
    svc = create(recipes)
    assert svc.publish.__self__ is svc
    for options in ({}, {"autospec": True}):
        with mock.patch.object(recipes.Service, "publish", **options) as publish:
            asyncio.run(svc.publish("events", "1"))
        publish.assert_awaited_once()
    double = mock.create_autospec(recipes.Service, instance=True)
    asyncio.run(double.publish("events", "1"))
    double.publish.assert_awaited_once_with("events", "1")
