"""The types in the signatures of ``Service`` that belong to recipes which a program may never use.

Only type checkers and ``typing.get_type_hints`` import this module.
"""

from prometheus_client import CollectorRegistry as CollectorRegistry

from recipes.config.documents.document import DocumentFormat as DocumentFormat
from recipes.config.hot_config import HotConfig as HotConfig
from recipes.discovery.discovery import Discovery as Discovery
from recipes.discovery.health_check import Check as Check
from recipes.discovery.load_balancing import Strategy as Strategy
from recipes.discovery.outlier_ejection import Ejection as Ejection
from recipes.discovery.routing.resolver import AnyClient as AnyClient
from recipes.discovery.routing.resolver import Listed as Listed
from recipes.jobs.queue.job import QueueItem as QueueItem
from recipes.pubsub.consumer_group.dead_letters import DeadLetter as DeadLetter
from recipes.service.registration_handle import RegistrationHandle as RegistrationHandle
from recipes.service.tasks.task import Task as Task
from recipes.service.tasks.task import TaskDecorator as TaskDecorator
