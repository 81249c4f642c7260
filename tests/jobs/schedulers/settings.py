import os

from sqlalchemy import make_url

url = make_url(os.environ["DATABASE_URL"])
login = {"NAME": url.database, "USER": url.username, "PASSWORD": url.password, "HOST": url.host, "PORT": url.port}
DATABASES = {"default": {"ENGINE": "django_tenants.postgresql_backend", **login}}
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
SHARED_APPS = ["django_tenants", "tests.jobs.schedulers.tenants", "django_celery_beat"]
TENANT_APPS = ["django.contrib.contenttypes"]
INSTALLED_APPS = [*SHARED_APPS, *TENANT_APPS]
TENANT_MODEL = "tenants.Client"
TENANT_DOMAIN_MODEL = "tenants.Domain"
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
SECRET_KEY = "test"
USE_TZ = True
TIME_ZONE = "UTC"
