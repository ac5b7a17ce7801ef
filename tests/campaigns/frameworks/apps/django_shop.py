"""The blocking service in a Django project, started as early as ``AppConfig.ready()`` would start it."""

import sys

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.management import execute_from_command_line
from django.http import HttpResponse
from django.urls import path

from tests.campaigns.frameworks.apps.blocking_shop import svc
from tests.campaigns.frameworks.apps.slow_task import VERSION

settings.configure(ROOT_URLCONF=__name__, SECRET_KEY="test", ALLOWED_HOSTS=["127.0.0.1"])
urlpatterns = [path("", lambda request: HttpResponse(VERSION))]
app = get_asgi_application()
svc.start()

if __name__ == "__main__":
    execute_from_command_line(sys.argv)
