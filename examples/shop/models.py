"""The data that the services share."""

from typing import Literal

from pydantic import BaseModel, NonNegativeFloat, PositiveInt

from recipes import Flag

Status = Literal["placed", "reserved", "charged", "shipped", "cancelled"]


class Settings(BaseModel):
    """Change them while the shop runs: ``kvctl config set config/shop prices.book=1500``."""

    prices: dict[str, PositiveInt]  # no default, so a start during an outage fails
    shipping_cents: PositiveInt
    free_shipping: Flag = Flag()
    packing_seconds: NonNegativeFloat = 0


class Cart(BaseModel):
    user: str
    item: str
    country: str


class Order(Cart):
    id: int
    cents: int
    status: Status = "placed"
