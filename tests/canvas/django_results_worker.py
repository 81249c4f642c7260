"""A worker that stores its results with django-celery-results."""

from tests.rigs.workers import Worker


class DjangoResultsWorker(Worker):
    app = "tests.canvas.django_results_app"
