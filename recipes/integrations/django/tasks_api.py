"""Django's tasks API: ``django.tasks`` from Django 6, or its backport for Django 5.2."""

from importlib.util import find_spec

from recipes.discovery.routing.extras import requires_extra

with requires_extra("django"):
    if find_spec("django.tasks"):
        from django.tasks import base, signals
        from django.tasks import task_backends as backends
        from django.tasks.backends.base import BaseTaskBackend
        from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
        from django.utils.json import normalize_json
    else:
        from django_tasks import base, exceptions, signals
        from django_tasks import task_backends as backends
        from django_tasks.backends.base import BaseTaskBackend
        from django_tasks.exceptions import TaskResultDoesNotExist
        from django_tasks.utils import normalize_json

        # The backport calls this class InvalidTaskError up to its release 0.12. Later releases use Django's name.
        InvalidTask = getattr(exceptions, "InvalidTask", None) or vars(exceptions)["InvalidTaskError"]

__all__ = ["BaseTaskBackend", "InvalidTask", "TaskResultDoesNotExist", "backends", "base", "normalize_json", "signals"]
