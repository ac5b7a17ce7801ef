"""The installed app with the tables of the outbox and the inbox."""

from django.apps import AppConfig

from recipes.integrations.django.outbox._tables import APP_LABEL, APP_NAME


class OutboxConfig(AppConfig):  # type: ignore[misc]
    """A separate app from the task backend's, so that only the projects that want its tables get a migration."""

    name = APP_NAME
    label = APP_LABEL
    verbose_name = "Outbox and inbox"
