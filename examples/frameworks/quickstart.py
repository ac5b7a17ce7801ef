"""Service discovery, hot reload, a distributed lock and a cron job."""

from fastapi import FastAPI
from pydantic import BaseModel

from recipes import Service


class Settings(BaseModel):
    price: int = 10


svc = Service("shop")
svc.register(port=8000)  # discoverable while the port is open
settings = svc.config("config/shop", Settings, default=Settings())
http = svc.httpx()  # calls services by name, with load balancing and retries
app = FastAPI(lifespan=svc.lifespan)


@app.get("/price")
async def price() -> int:
    return settings.current.price  # reloaded without a restart


@app.post("/orders/{order_id}")
@svc.locked("orders/{order_id}")  # one call per order at a time, cluster-wide
async def order(order_id: int) -> dict[str, int]:
    response = await http.get("http://shop/price")  # any instance of "shop"
    return {"order": order_id, "price": response.json()}


@svc.cron("0 3 * * *")  # runs on one instance, however many there are
async def nightly_report() -> None:
    print("sending the report")
