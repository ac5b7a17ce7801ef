"""Billing, a Django project in one file: charges, invoices and a nightly report.

gunicorn 'examples.shop.billing:create_app()' --bind 127.0.0.1:8001
kvctl serve examples.shop.billing:svc
"""

import os

import django
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection, models
from django.http import HttpRequest, HttpResponse, HttpResponseNotAllowed
from django.urls import path

from examples.shop import telemetry
from examples.shop.models import Order
from recipes.sync import Delivery, Fire, Put, Service

DATABASE = os.environ.get("BILLING_DATABASE", "billing.sqlite3")

settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["billing"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": DATABASE}},
)
django.setup()

telemetry.configure("billing")
svc = Service("billing", workers=False)
svc.register(address=os.environ.get("BILLING_ADDRESS", "127.0.0.1:8001"), drain=1)


class Charge(models.Model):  # type: ignore[misc]  # Django has no type annotations
    order_id = models.BigIntegerField(primary_key=True)
    cents = models.IntegerField(default=0)
    refunded = models.BooleanField(default=False)
    invoice = models.TextField(default="")

    class Meta:
        app_label = "billing"


def charge(request: HttpRequest, order_id: int) -> HttpResponse:
    """Charge an order at most once, or refund it. A charge that arrives after that is void."""
    if request.method == "PUT":
        cents = Order.model_validate_json(request.body).cents
        Charge.objects.get_or_create(order_id=order_id, defaults={"cents": cents})
    elif request.method == "DELETE":
        Charge.objects.get_or_create(order_id=order_id)
        Charge.objects.filter(order_id=order_id).update(refunded=True)
    else:
        return HttpResponseNotAllowed(["PUT", "DELETE"])
    return HttpResponse(status=204)


urlpatterns = [path("charges/<int:order_id>", charge)]


# While the database is down, an order's events wait in order instead of becoming dead letters.
@svc.subscribe("order-events", group="billing", replay=True, max_tries=None, timeout=60)
def write_invoice(delivery: Delivery, order: Order) -> None:
    """A redelivery only writes the same text again, so this handler needs no inbox."""
    if order.status == "shipped":
        reference = delivery.message.headers.get("request-id") or "none"
        invoice = f"{order.user} paid {order.cents / 100:.2f}, reference {reference}"
        Charge.objects.filter(order_id=order.id).update(invoice=invoice)


@svc.cron("0 3 * * *", retry=True, timeout=600)
def report_revenue(fire: Fire) -> None:
    paid = Charge.objects.filter(refunded=False).aggregate(cents=models.Sum("cents", default=0))
    svc.client.txn(when=[fire.guard()], then=[Put(f"revenue/{fire.time:%Y-%m-%d}", paid)])


def create_app() -> object:
    """What ``manage.py migrate`` and ``wsgi.py`` do in a full project."""
    if not connection.introspection.table_names():
        with connection.schema_editor() as schema:
            schema.create_model(Charge)
    svc.start()
    return get_wsgi_application()
