# The example's image. compose.yaml uses it for the worker, beat, relay, metrics, console, Flower and migrations.
#   docker build -f Containerfile -t github-ledger .
FROM docker.io/library/python:3.15.1-slim-bookworm AS build
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1
WORKDIR /build
COPY pyproject.toml constraints.txt README.md LICENSE pytest_job_harness.py ./
COPY alembic alembic
COPY harness harness
RUN python -m venv /opt/venv && /opt/venv/bin/pip install --constraint constraints.txt '.[metrics,alerts,console]' flower

FROM docker.io/library/python:3.15.1-slim-bookworm
ENV PATH=/opt/venv/bin:$PATH PYTHONUNBUFFERED=1
COPY --from=build /opt/venv /opt/venv
# Beat's volume inherits its owner from this mount point.
RUN groupadd --gid 10001 app \
    && useradd --uid 10001 --gid app --no-create-home --shell /usr/sbin/nologin app \
    && install --directory --owner=app --group=app /var/lib/beat
WORKDIR /app
COPY celeryconfig.py ./
COPY examples/__init__.py examples/
COPY examples/github_ledger examples/github_ledger
USER 10001:10001
# Celery is PID 1 (exec form), so it receives the signal and finishes its running jobs before it exits.
STOPSIGNAL SIGTERM
# Health checks differ by command, so compose.yaml defines them.
HEALTHCHECK NONE
ENTRYPOINT ["celery", "-A", "examples.github_ledger.app"]
CMD ["worker", "--loglevel=INFO"]
