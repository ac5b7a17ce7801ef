"""A released import path of :mod:`recipes.queue.job`."""

from recipes.queue.job import DELAY_SECONDS_MAX as DELAY_SECONDS_MAX
from recipes.queue.job import RETRY_FACTOR as RETRY_FACTOR
from recipes.queue.job import RETRY_SECONDS_MAX as RETRY_SECONDS_MAX
from recipes.queue.job import Claim as Claim
from recipes.queue.job import Job as Job
from recipes.queue.job import QueueItem as QueueItem
from recipes.queue.job import retry_seconds as retry_seconds
