"""A fence for Django's transactions. Add this package to ``INSTALLED_APPS``, and run ``migrate``.

Start with ``_fence.py``.
"""

from recipes.discovery.routing.extras import requires_extra

with requires_extra("django"):
    from recipes.integrations.django.fence._fence import fence

__all__ = ["fence"]
