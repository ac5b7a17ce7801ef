"""Runs in a pod: places orders until the file ``/tmp/stop`` exists, and prints the outcome of each."""

import asyncio
import itertools
import os

import httpx

from recipes import Service

svc = Service("customer")
http = svc.httpx(services=["shop"])


async def main() -> None:
    cart = {"customer": "ada", "item": "book"}
    # Service discovery resolves `shop`. `shop-web` is a Kubernetes Service, which picks a pod for each connection.
    routes = itertools.cycle([("shop", "keep-alive"), ("shop-web:8000", "close")])
    async with svc:
        for order, (host, connection) in enumerate(routes):
            if await asyncio.to_thread(os.path.exists, "/tmp/stop"):
                return
            url = f"http://{host}/orders/{order}"
            try:
                response = await http.put(url, json=cart, headers={"Connection": connection}, timeout=30)
                response.raise_for_status()
            except httpx.HTTPError as error:
                print("failed", url, repr(error), flush=True)
            else:
                print("placed", order, flush=True)
            await asyncio.sleep(0.05)


asyncio.run(main())
