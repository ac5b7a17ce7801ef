"""The table of the fence. Applications use it only through ``fence``."""

from django.db import models

from recipes.integrations._outbox.rows import DIGEST_CHARS
from recipes.integrations.django.fence._fence import TABLE


class FenceRow(models.Model):  # type: ignore[misc]
    """The newest fencing token of a lock or an election."""

    id = models.CharField(max_length=DIGEST_CHARS, primary_key=True)
    token = models.BigIntegerField()

    class Meta:
        db_table = TABLE
        default_permissions = ()
