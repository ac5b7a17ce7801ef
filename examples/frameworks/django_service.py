"""A Django project in one file: a view that enqueues a task, and a command that runs it."""

import sys

from django.conf import settings
from django.core.management import BaseCommand, execute_from_command_line, get_commands
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse
from django.urls import path

from recipes.sync import Service

settings.configure(ROOT_URLCONF=__name__, SECRET_KEY="example", ALLOWED_HOSTS=["127.0.0.1"])
application = get_wsgi_application()

# billing/service.py
svc = Service("billing", workers=False)


@svc.task(timeout=60)
def send_invoice(order_id: int) -> None:
    svc.client.put(f"invoices/{order_id}", "sent")


# billing/views.py
def invoice(request: HttpRequest, order_id: int) -> HttpResponse:
    send_invoice.enqueue(order_id)
    return HttpResponse("queued")


urlpatterns = [path("invoice/<int:order_id>", invoice)]


# billing/management/commands/worker.py
class Command(BaseCommand):
    def handle(self, **options: object) -> None:
        svc.serve()


if __name__ == "__main__":  # manage.py
    get_commands()["worker"] = Command()
    execute_from_command_line(sys.argv)
