"""A second service, which the shop calls by name.

Each deploy publishes ``prices.json`` as the base of its settings. An operator can override a price
without a restart, and the next deploy keeps that change:

    kvctl config set config/pricing cents.book=1500
"""

import os
from typing import Literal

from fastapi import FastAPI, HTTPException, Response
from prometheus_client import make_asgi_app
from pydantic import BaseModel, PositiveInt

from recipes import Service


class Settings(BaseModel):
    cents: dict[str, PositiveInt]


svc = Service("pricing", namespace=os.environ.get("KVCTL_NAMESPACE", ""))
svc.register(port=int(os.environ.get("PORT", 8000)), check="/health/live")
# There is no default, because failing to start is better than selling at a wrong price.
settings = svc.config(
    "config/pricing", Settings, base="config/pricing-git", cache="cache/pricing-settings.json"
)
app = FastAPI(lifespan=svc.lifespan)
app.mount("/metrics", make_asgi_app(svc.metrics()))


@app.get("/prices/{item}")
async def get_price(item: str) -> int:
    cents = settings.current.cents.get(item)
    if cents is None:
        raise HTTPException(404, "no such item")
    return cents


@app.get("/health/{probe}")
async def health(probe: Literal["live", "ready"]) -> Response:
    return Response(status_code=200 if getattr(svc.health(), probe) else 503)
