"""A command that inspects a service starts none, and a plan knows which modules a worker would import."""

from __future__ import annotations

import sys
from importlib import import_module

import pytest

from recipes import Registry, Topic

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

APPLICATION = """
import asyncio
from pydantic import BaseModel
from {library} import Service

class Settings(BaseModel):
    price: int

calls = []
svc = Service("shop", namespace={namespace!r})
other = Service("post", namespace={namespace!r})
svc.register(port=8000, check=None)
svc.topic("sales", keep_messages=1)
settings = svc.config("config/shop", Settings, cache={cache!r} + "settings")
settings.on_change(initial=True)(lambda old, new: calls.append("callback"))
stock = svc.discover("stock", cache={cache!r} + "stock")

@svc.resource
def pool():
    calls.append("resource")
    yield

@svc.subscribe("sales", replay=True)
@other.subscribe("sales", replay=True)
def thank(sale: str):
    calls.append(sale)

def read():
    return settings.current.price, stock.pick().address, svc.discover("stock", tags=["late"]).service
"""

STARTS = {
    "start": "other.start(); svc.start(); seen = read()",
    "with": "with other, svc:\n    seen = read()",
    "async with": "async def main():\n    async with other, svc:\n        return read()\nseen = asyncio.run(main())",
}


def application(site, tmp_path, start):
    library = "recipes" if "asyncio" in start else "recipes.sync"
    source = APPLICATION.format(library=library, namespace=site.kv.namespace.decode(), cache=f"{tmp_path}/cache-")
    return source + start


@pytest.mark.parametrize("start", STARTS)
@pytest.mark.parametrize("command", ["plan", "role grant-service shop --dry-run"])
async def test_start_at_import_only_reads_settings_and_instances(site, write_modules, tmp_path, start, command):
    await site.kv.put("config/shop", '{"price": 12}')
    await Topic(site.kv, "sales").publish("sold")
    write_modules(planned_web=application(site, tmp_path, STARTS[start]))
    async with Registry(site.kv).register("stock", "10.0.0.5:80", ttl=60):
        revision = (await site.kv.range("any")).revision
        code, out, err = await site.kvctl(*command.split(), "planned_web:svc")
        assert code == 0, out + err
        assert (await site.kv.range("any")).revision == revision
    web = sys.modules["planned_web"]
    assert (web.seen, web.calls) == ((12, "10.0.0.5:80", "stock"), [])
    assert not web.svc.health().started
    assert not web.other.health().started
    assert list(tmp_path.glob("cache-*")) == []


async def test_serve_at_import_returns_and_missing_settings_are_a_finding(site, write_modules, tmp_path):
    write_modules(planned_web=application(site, tmp_path, "svc.serve()"))
    assert "config_missing" in await site.plan("planned_web:svc", code=7)


async def test_tornado_server_at_import_does_not_listen(site, write_modules, tmp_path):
    start = "from recipes.integrations.tornado import serve  # asyncio\nserve(other, lambda: None)"
    write_modules(planned_web=application(site, tmp_path, start))
    await site.plan("planned_web:other", code=0)


async def test_import_that_needs_missing_settings_names_the_cause(site, write_modules, tmp_path):
    write_modules(planned_web=application(site, tmp_path, STARTS["start"]))
    with pytest.raises(RuntimeError) as raised:
        await site.kvctl("plan", "planned_web:svc")
    assert "there is no configuration at config/shop" in raised.value.__notes__[0]
    await site.deploy(site.service())


async def test_permissions_cover_a_view_that_is_opened_after_the_start(site, write_modules, tmp_path):
    write_modules(planned_web=application(site, tmp_path, "other.start(); other.discover('prices')"))
    assert (
        "discovery prices" in (await site.kvctl("role", "grant-service", "post", "planned_web:other", "--dry-run"))[1]
    )


@pytest.fixture
def release(site, write_modules):
    """Write a project whose web module imports all handlers, and whose module of orders imports that of stock."""

    def write(include, workers=False):
        options = {"endpoints": site.endpoint, "namespace": site.kv.namespace.decode(), "ttl": 60}
        options |= {"include": include, "workers": workers}
        library = "recipes.sync" if site.is_blocking else "recipes"
        task = "from planned_service import svc\n@svc.task\ndef {}(): pass\n"
        write_modules(
            planned_service=f"from {library} import Service\nsvc = Service('shop', **{options!r})",
            planned_stock=task.format("count"),
            planned_orders="import planned_stock\n" + task.format("ship"),
            planned_mail=task.format("remind"),
            planned_web="import planned_stock, planned_mail\nfrom planned_service import svc",
        )

    return write


@pytest.mark.processes
async def test_handler_that_include_does_not_reach_is_a_warning(site, release):
    release(["planned_orders"])
    await site.plan("planned_web:svc", code=0)
    warning = site.warnings["handler_not_imported"]
    assert (warning["subject"], warning["remedy"]) == (
        "task 'shop.remind'",
        "Add 'planned_mail' to Service(include=[...]).",
    )
    release(["planned_orders", "planned_mail"])
    await site.plan("planned_web:svc", "--strict", code=0)
    assert site.unchecked.keys() == {"the previous release"}


@pytest.mark.parametrize(("include", "workers"), [([], False), (["planned_orders"], True)])
async def test_no_include_or_handlers_in_the_web_process_are_no_warning(site, release, include, workers):
    release(include, workers)
    await site.plan("planned_web:svc", "--strict", code=0)


@pytest.mark.processes
async def test_deployed_handler_is_a_warning_only_if_the_workers_have_it_from_include(site, release):
    release(["planned_orders", "planned_mail"], workers=True)
    await site.deploy(import_module("planned_service").svc)
    release([])
    await site.plan("planned_web:svc", code=0)
    assert "handler_not_imported" in site.warnings

    release(["planned_orders"], workers=True)
    # Import the handler's module directly, as a worker's own main module would.
    import_module("planned_mail")
    await site.deploy(import_module("planned_service").svc)
    release(["planned_orders"])
    await site.plan("planned_web:svc", "--strict", code=0)
    assert "planned_mail" in site.unchecked["the modules that a worker imports"]


@pytest.mark.processes
async def test_worker_import_that_fails_is_not_checked(site, release, write_modules):
    release(["planned_orders"])
    write_modules(planned_orders="import sys\nassert 'planned_web' in sys.modules")
    await site.plan("planned_web:svc", "--strict", code=0)
    assert "could not be imported" in site.unchecked["the modules that a worker imports"]


async def test_worker_imports_are_not_checked_on_a_read_only_file_system(site, release, monkeypatch, tmp_path):
    release(["planned_orders"])
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    await site.plan("planned_web:svc", "--strict", code=0)
    assert "missing" in site.unchecked["the modules that a worker imports"]
