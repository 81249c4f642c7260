"""The Django app. Add `"harness.contrib.django"` to `INSTALLED_APPS`."""
