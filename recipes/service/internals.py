"""The internal API of a service: what ``kvctl`` needs, and applications do not."""

from __future__ import annotations

from typing import Any

from recipes.service.base import BaseService
from recipes.service.recipe_use import RecipeUse


def recipe_uses(service: BaseService[Any]) -> list[RecipeUse]:
    """Return everything that the service's declarations use in the cluster."""
    runtime = service._runtime
    handlers = {RecipeUse.of(declaration) for declaration in runtime.declarations}
    # A subscriber declares a topic for its shards. Any other service does so because it publishes.
    subscribed = {declaration.name for declaration in runtime.declarations.of_kind("subscription")}
    published = {
        RecipeUse("publish", topic.name, is_prefix=topic.is_prefix)
        for topic in service._topics
        if topic.is_prefix or topic.name not in subscribed
    }
    is_listed = handlers or runtime.announcer is not None
    retained = {
        RecipeUse("retention", one.name) for one in service._topics if one.has_own_limits and one.name in subscribed
    }
    own = {RecipeUse("service" if is_listed else "problems", runtime.name)}
    limits = {RecipeUse("limit", limit.name) for limit in service._limits.values()}
    return sorted(runtime.uses | handlers | published | retained | own | limits)
