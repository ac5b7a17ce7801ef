"""Where consumer groups get the queue of their ``on_dead_letter`` calls, without depending on ``recipes.jobs``.

The package ``recipes``, which is above both, provides the implementation. It is loaded only if a group has a hook.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

load_implementation: Callable[[], Callable[..., Any]]
"""Returns a class that implements :class:`recipes.pubsub.consumer_group.dead_letters.HookQueue`."""
