"""A second service, which the shop calls by name. Its prices change without a restart:

kvctl config set config/pricing cents='{"book": 1500, "pen": 300}'
"""

import os

from fastapi import FastAPI, HTTPException
from pydantic import BaseModel, PositiveInt

from recipes import Service


class Settings(BaseModel):
    cents: dict[str, PositiveInt] = {"book": 1200, "pen": 300}


svc = Service("pricing", namespace=os.environ.get("KVCTL_NAMESPACE", ""))
svc.register(port=int(os.environ.get("PORT", 8000)))
settings = svc.config("config/pricing", Settings, default=Settings())
app = FastAPI(lifespan=svc.lifespan)


@app.get("/prices/{item}")
async def get_price(item: str) -> int:
    cents = settings.current.cents.get(item)
    if cents is None:
        raise HTTPException(404, "no such item")
    return cents
