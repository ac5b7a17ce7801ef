"""A transactional outbox and inbox for Django. Add this package to ``INSTALLED_APPS``, and run ``migrate``.

Start with ``_outbox.py``.
"""

from recipes.discovery.routing.extras import requires_extra

with requires_extra("django"):
    from recipes.integrations.django.outbox._inbox import Inbox
    from recipes.integrations.django.outbox._outbox import Outbox

__all__ = ["Inbox", "Outbox"]
