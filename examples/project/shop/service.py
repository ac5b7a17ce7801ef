"""The service and its settings. Every other module imports them from here."""

import os

from pydantic import BaseModel, PositiveInt

from recipes import Service


class Settings(BaseModel):
    cents_per_point: PositiveInt = 100


svc = Service(
    "shop",
    namespace=os.environ.get("KVCTL_NAMESPACE", ""),
    include=["shop.tasks"],  # the modules that declare handlers
    workers=False,  # only `kvctl serve` runs them
)
settings = svc.config("config/shop", Settings, default=Settings(), cache="cache/shop-settings.json")
svc.topic("orders")
svc.topic("bestsellers", keep_messages=10)
