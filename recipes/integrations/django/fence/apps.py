"""The Django app that provides the fence's table."""

from django.apps import AppConfig


class FenceConfig(AppConfig):  # type: ignore[misc]
    """A separate app, so that only the projects that want its table get a migration."""

    name = "recipes.integrations.django.fence"
    label = "kvserver_fence"
    verbose_name = "Fence"
