"""A released import path of :mod:`recipes.queue.consumer`."""

from recipes.queue.consumer import LOOK_SECONDS_MAX as LOOK_SECONDS_MAX
from recipes.queue.consumer import Consumer as Consumer
from recipes.queue.consumer import Setbacks as Setbacks
