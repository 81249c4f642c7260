import dj_database_url

INSTALLED_APPS = ["tests.compat.differential"]
DATABASES = {"default": dj_database_url.config(), "other": dj_database_url.config("OTHER_URL")}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
CACHES = {"default": {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "cached"}}


class CacheRouter:
    def db_for_write(self, model, **_):
        return "other" if model._meta.app_label == "django_cache" else None

    db_for_read = db_for_write


DATABASE_ROUTERS = [CacheRouter()]
