"""The warehouse, on gRPC. Its stock is in the cluster, so any number of instances can run.

python -m examples.shop.warehouse
"""

import asyncio
import os
import signal

import grpc

from examples.shop.models import Settings
from examples.shop.proto.warehouse_pb2 import Parcel, Reply
from examples.shop.proto.warehouse_pb2_grpc import add_WarehouseServicer_to_server
from recipes import STM, Service, Transaction

ADDRESS = os.environ.get("WAREHOUSE_ADDRESS", "127.0.0.1:8002")

svc = Service("warehouse")
svc.register(address=ADDRESS, drain=1)
settings = svc.config("config/shop", Settings)


async def move(parcel: Parcel, target: str, restock: dict[str, int]) -> Reply:
    """Move a parcel to a state. ``restock`` maps each state it may come from to a stock change."""

    async def change(tx: Transaction) -> bool:
        state = (await tx.get(f"parcels/{parcel.order_id}") or b"new").decode()
        if state not in restock:
            return state == target
        stock = int(await tx.get(f"stock/{parcel.item}") or 0) + restock[state]
        if stock >= 0:
            tx.put(f"stock/{parcel.item}", str(stock))
            tx.put(f"parcels/{parcel.order_id}", target)
        return stock >= 0

    return Reply(ok=await STM(svc.client).run(change))


class Warehouse:
    async def Reserve(self, parcel: Parcel, context: grpc.aio.ServicerContext) -> Reply:
        return await move(parcel, "reserved", {"new": -1})

    async def Ship(self, parcel: Parcel, context: grpc.aio.ServicerContext) -> Reply:
        if parcel.country == "Atlantis":
            await context.abort(grpc.StatusCode.INTERNAL, "the carrier's label service failed")
        await asyncio.sleep(settings.current.packing_seconds)
        return await move(parcel, "shipped", {"reserved": 0})

    async def Release(self, parcel: Parcel, context: grpc.aio.ServicerContext) -> Reply:
        return await move(parcel, "released", {"new": 0, "reserved": 1})


async def main() -> None:
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    server = grpc.aio.server()
    add_WarehouseServicer_to_server(Warehouse(), server)
    server.add_insecure_port(ADDRESS)
    async with svc:
        await server.start()
        await stopping.wait()
        await svc.drain()
        await server.stop(grace=5)


if __name__ == "__main__":
    asyncio.run(main())
