"""A long-lived service with metrics on: ``python -m tests.campaigns.ageing.resident blocking|async``.

The environment names the cluster and the user.

It reads one :class:`Round` per line, and responds with a line of JSON: its counts if they were asked for.
"""

from __future__ import annotations

import asyncio
import gc
import json
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import aiohttp
import requests
from opentelemetry import metrics
from opentelemetry.exporter.prometheus import PrometheusMetricReader
from opentelemetry.sdk.metrics import MeterProvider
from prometheus_client import generate_latest

import recipes
from recipes import Discovery, sync
from recipes.integrations.aiohttp import Middleware
from recipes.integrations.requests import Adapter
from recipes.integrations.tornado import ServiceHTTPClient
from tests.campaigns.ageing.services import check_health, declare_resident
from tests.campaigns.ageing.workload import PATIENCE_SECONDS, RESIDENT, ROOMS, TTL, Round, count_series

URL = "http://web/"
THREADS = 20


def lists(addresses: list[str]) -> Callable[[Discovery], bool]:
    return lambda view: sorted(instance.address for instance in view.available) == sorted(addresses)


def respond(current: Round) -> None:
    counts = {}
    if current.is_sampled:
        tasks = [one for one in gc.get_objects() if issubclass(type(one), asyncio.Task) and not one.done()]
        counts = {"tasks": len(tasks), "series": count_series(generate_latest().decode())}
    print(json.dumps(counts), flush=True)


def run_blocking() -> None:
    svc = sync.Service(RESIDENT, ttl=TTL)
    settings, view = declare_resident(svc)

    def use(name: str) -> None:
        with svc.lock("locks/{order}", order=name):
            svc.publish(ROOMS + name, "hello")

    with svc, svc.httpx(services=[view]) as client, requests.Session() as session:
        session.trust_env = False
        session.mount("http://", Adapter(svc.client, services=[view]))
        for current in map(Round.model_validate_json, sys.stdin):
            view.wait_for(lists(current.addresses), timeout=PATIENCE_SECONDS)
            for caller in (client, session):
                reached = {caller.get(URL, timeout=PATIENCE_SECONDS).text for _ in current.addresses}
                assert reached == set(current.addresses)
            with ThreadPoolExecutor(THREADS) as threads:
                list(threads.map(use, current.names))
            settings.wait_for(current.is_applied, timeout=PATIENCE_SECONDS)
            check_health(svc)
            respond(current)


async def run_async() -> None:
    svc = recipes.Service(RESIDENT, ttl=TTL)
    settings, view = declare_resident(svc)

    tornado_client = ServiceHTTPClient(svc, services=[view])

    async def through_tornado() -> str:
        return (await tornado_client.fetch(URL, request_timeout=PATIENCE_SECONDS)).body.decode()

    async def through_httpx() -> str:
        return (await client.get(URL, timeout=PATIENCE_SECONDS)).text

    async def through_aiohttp() -> str:
        async with session.get(URL) as response:
            return await response.text()

    async def use(name: str) -> None:
        async with svc.lock("locks/{order}", order=name):
            await svc.publish(ROOMS + name, "hello")

    async with (
        svc,
        svc.httpx(services=[view]) as client,
        aiohttp.ClientSession(middlewares=[Middleware(svc.client, services=[view])]) as session,
    ):
        while line := await asyncio.to_thread(sys.stdin.readline):
            current = Round.model_validate_json(line)
            await view.wait_for(lists(current.addresses), timeout=PATIENCE_SECONDS)
            for call in (through_httpx, through_aiohttp, through_tornado):
                assert {await call() for _ in current.addresses} == set(current.addresses)
            await asyncio.gather(*map(use, current.names))
            await settings.wait_for(current.is_applied, timeout=PATIENCE_SECONDS)
            check_health(svc)
            respond(current)


if __name__ == "__main__":
    metrics.set_meter_provider(MeterProvider([PrometheusMetricReader()]))
    if sys.argv[1] == "blocking":
        run_blocking()
    else:
        asyncio.run(run_async())
