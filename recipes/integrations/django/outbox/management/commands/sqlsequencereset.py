"""Overrides ``manage.py sqlsequencereset``, because Django's statement fails on the outbox's negative keys."""

from typing import Any

from django.core.management.commands import sqlsequencereset
from django.db import connections

from recipes.integrations.django.outbox._tables import APP_LABEL
from recipes.integrations.django.outbox.models import ADVANCE_SEQUENCE


class Command(sqlsequencereset.Command):  # type: ignore[misc]
    """Django's command, with a special statement for the outbox's app."""

    def handle_app_config(self, app_config: Any, **options: Any) -> Any:
        """Return the statements for one app."""
        if app_config.label == APP_LABEL and connections[options["database"]].vendor == "postgresql":
            return ADVANCE_SEQUENCE
        return super().handle_app_config(app_config, **options)
