"""An app with a source for a unique job and one for a limited job."""

from tests.campaigns.limits.jobs import harness

app = harness.app
for name in ("index", "build"):
    harness.source(name, job=app.tasks[name], queue=f"{name}-requests")
