"""Celery canvas support for jobs: callbacks, errbacks, chords and map."""
