"""The installed app. It has no models."""

from django.apps import AppConfig


class TasksConfig(AppConfig):  # type: ignore[misc]
    """Gives the app a label other than ``django``."""

    name = "recipes.integrations.django"
    label = "kvserver"
