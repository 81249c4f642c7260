"""Mount the console beside a Django site as the manual does, and replay dead letter 1 as one of that site's users."""

from importlib import import_module

from django.conf import settings
from django.core.asgi import get_asgi_application
from starlette.applications import Starlette
from starlette.routing import Mount
from starlette.testclient import TestClient

from harness.monitoring import Identity, Permission, create_app


def main():
    site = get_asgi_application()
    from django.contrib.auth.models import User
    from django.test import Client
    from shop.celery import app, harness

    def identify(request):
        session = import_module(settings.SESSION_ENGINE).SessionStore(request.cookies.get("sessionid"))
        user = User.objects.filter(pk=session.get("_auth_user_id"), is_active=True).first()
        return user and Identity(user.username, frozenset(Permission), tenants=None, clearance=3)

    app.conf.harness_console_identify = identify
    login = Client()
    login.force_login(User.objects.create(username="kim"))
    application = Starlette(routes=[Mount("/ops", create_app(harness)), Mount("/", site)])
    with TestClient(application, cookies={"sessionid": login.cookies["sessionid"].value}) as client:
        page = client.post("/ops/dead-letters/1", data={"act": "replay", "seen": 0})
        assert "Replaying" in page.text, page.text
        address = 'data-live-from="/ops/dead-letters/1?told=replayed"'
        assert address in page.text
        refresh = {"X-Harness-Console": "refresh"}
        assert client.get(page.url, headers=refresh).status_code == 200
        User.objects.update(is_active=False)
        assert client.get(page.url, headers=refresh).status_code == 401


if __name__ == "__main__":
    main()
