"""The documented home of :class:`Consumer` and :class:`Job`: taking jobs from a queue."""

from recipes.queue.consumer import Consumer as Consumer
from recipes.queue.job import Job as Job
