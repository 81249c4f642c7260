"""The shop on Django, with `ATOMIC_REQUESTS`."""

import time

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import HttpRequest, HttpResponse
from django.urls import path

from benchmarks.senders.tasks import ship, url

_ADDRESS = {"NAME": url.database, "USER": url.username, "PASSWORD": url.password, "HOST": url.host, "PORT": url.port}
_DATABASE = {"ENGINE": "django.db.backends.postgresql", "ATOMIC_REQUESTS": True, "CONN_MAX_AGE": None}
settings.configure(DATABASES={"default": _DATABASE | _ADDRESS}, ROOT_URLCONF=__name__)
web = get_wsgi_application()


def place(request: HttpRequest, order_id: int) -> HttpResponse:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO bench.orders VALUES (%s)", [order_id])
    ship.delay(order_id)
    time.sleep(float(request.GET["work"]))
    return HttpResponse()


urlpatterns = [path("sync/<int:order_id>", place)]
