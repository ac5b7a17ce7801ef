"""The roles of the soak's programs, which get only what the manual's commands grant.

The programs use recipe objects directly. Each therefore has a ``Service`` here that never runs, but declares the same
uses for ``grant-service``. A service cannot declare a ``Work`` or a ``Partitioner``, so those get ``grant-recipe``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from recipes import Service
from tests.campaigns.soak.fleet import NAMESPACE
from tests.campaigns.soak.record import TICK_SECONDS
from tests.campaigns.soak.web import CONFIG, Settings

if TYPE_CHECKING:
    from tests.kvserver.cluster.secured import SecuredCluster

fleet = Service("fleet", namespace=NAMESPACE)


@fleet.task(name="orders")
async def send(order: str) -> None:
    """Stands for the fleet's queue worker."""


@fleet.subscribe("news", group="readers")
async def read(message: str) -> None:
    """Stands for the fleet's consumer group."""


@fleet.cron(TICK_SECONDS, name="tick")
async def tick() -> None:
    """Stands for the fleet's cron job."""


web = Service("shop", namespace=NAMESPACE)
web.register(address="127.0.0.1:80")
web.config(CONFIG, Settings, default=Settings())

traffic = Service("traffic", namespace=NAMESPACE)
traffic.discover("shop")

SERVICE_FLAGS = {
    "fleet": ("--write=done/,owner/,broken/,probes/,children/,ids/",),
    "web": ("--enqueue=orders", "--write=done/,ids/"),
    "traffic": ("--publish=news", f"--write=done/,{CONFIG}", "--read=owner/,broken/"),
}
"""For each user, what its service does without declaring it."""

RECIPES = [("fleet", "work", "pictures"), ("fleet", "partitioner", "regions"), ("traffic", "work", "pictures")]


def create_users(cluster: SecuredCluster) -> dict[str, dict[str, str]]:
    """Create the users and their roles, and return each user's environment variables."""
    users = {name: cluster.add_service(name, f"{__name__}:{name}", *flags) for name, flags in SERVICE_FLAGS.items()}
    for role, recipe, name in RECIPES:
        cluster.kvctl("role", "grant-recipe", role, recipe, name, f"--namespace={NAMESPACE}")
    return users
