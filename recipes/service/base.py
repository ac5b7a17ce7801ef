"""The declarations of a service, shared by the async and the blocking class."""

from __future__ import annotations

from recipes.service.core import KEEP_DEAD_LETTERS
from recipes.service.declarations.cron import CronDeclarations
from recipes.service.declarations.discovery import DiscoveryDeclarations
from recipes.service.declarations.hooks import HookDeclarations
from recipes.service.declarations.leaders import LeaderDeclarations
from recipes.service.declarations.limits import LimitDeclarations
from recipes.service.declarations.locks import LockDeclarations, LockedDecorator
from recipes.service.declarations.settings import ConfigOptions, SettingsDeclarations
from recipes.service.declarations.subscriptions import SubscriptionDeclarations
from recipes.service.declarations.tasks import TaskDeclarations
from recipes.service.task import Enqueued

__all__ = ["KEEP_DEAD_LETTERS", "BaseService", "ConfigOptions", "LockedDecorator"]


class BaseService(
    DiscoveryDeclarations,
    SettingsDeclarations,
    LockDeclarations,
    LimitDeclarations,
    TaskDeclarations[Enqueued],
    SubscriptionDeclarations,
    CronDeclarations,
    LeaderDeclarations,
    HookDeclarations,
):
    """What :class:`recipes.Service` and :class:`recipes.sync.Service` have in common."""
