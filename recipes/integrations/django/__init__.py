"""A backend for ``django.tasks``, and the installed app that provides ``manage.py kvworker``.

Start with ``backend.py``.
"""

from recipes.integrations.django.backend import TaskBackend

__all__ = ["TaskBackend"]
