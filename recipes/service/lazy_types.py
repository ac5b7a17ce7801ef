"""The types in the signatures of ``Service`` that belong to recipes which a program may never use.

Only type checkers and ``typing.get_type_hints`` import this module.
"""

from prometheus_client import CollectorRegistry

from recipes.config.documents.document import DocumentFormat
from recipes.config.hot_config import HotConfig
from recipes.discovery.discovery import Discovery
from recipes.discovery.health_check import Check
from recipes.discovery.load_balancing import Strategy
from recipes.discovery.outlier_ejection import Ejection
from recipes.discovery.routing.resolver import AnyClient, Listed
from recipes.jobs.queue.job import QueueItem
from recipes.pubsub.consumer_group.dead_letters import DeadLetter
from recipes.service.registration_handle import RegistrationHandle
from recipes.service.tasks.task import Task, TaskDecorator

__all__ = [
    "AnyClient",
    "Check",
    "CollectorRegistry",
    "DeadLetter",
    "Discovery",
    "DocumentFormat",
    "Ejection",
    "HotConfig",
    "Listed",
    "QueueItem",
    "RegistrationHandle",
    "Strategy",
    "Task",
    "TaskDecorator",
]
