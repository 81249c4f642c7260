# Runs examples/github_ledger with PostgreSQL and RabbitMQ:
#   deploy/make-env && docker compose up --build --detach --wait
#   docker compose exec worker celery -A examples.github_ledger.app harness inbox
# deploy/make-env writes the passwords to deploy/secrets, which git and the image exclude.
name: github-ledger

x-app: &app
  image: github-ledger:0.14.0
  build:
    context: .
    dockerfile: Containerfile
  env_file: [deploy/secrets/app.env]
  environment:
    # Run the relay as a separate service instead of in each worker.
    HARNESS_RELAY: "off"
    # The port for each worker's metrics and health probes.
    HARNESS_METRICS_PORT: "9809"
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-long-running: &long-running
  restart: unless-stopped
  stop_grace_period: 30s
  depends_on:
    migrate: {condition: service_completed_successfully}
    ledger: {condition: service_completed_successfully}
    rabbitmq: {condition: service_healthy}

services:
  migrate:
    <<: *app
    command: [harness, migrate]
    restart: on-failure:5
    depends_on:
      postgres: {condition: service_healthy}

  # Creates the application's tables and initial accounts.
  ledger:
    <<: *app
    entrypoint: [python, -m, examples.github_ledger.open]
    command: [octocat/hello-world]
    restart: on-failure:5
    depends_on:
      postgres: {condition: service_healthy}

  worker:
    <<: [*app, *long-running]
    command: [worker, --loglevel=INFO, --concurrency=2, --hostname=worker@%h]
    # Longer than task_time_limit (300 s), so that running jobs can finish before SIGKILL.
    stop_grace_period: 330s
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as u; u.urlopen('http://127.0.0.1:9809/ready', timeout=5)"]
      interval: 15s
      timeout: 10s
      retries: 4
      start_period: 60s

  relay:
    <<: [*app, *long-running]
    command: [harness, relay]

  # The target to scrape for deploy/prometheus/rules.yml. Loopback only, because it has no authentication.
  metrics:
    <<: [*app, *long-running]
    command: [harness, metrics, --host=0.0.0.0, --port=9808]
    ports: ["127.0.0.1:9808:9808"]

  # Beat runs the app's own schedule, and sends the alerts while no worker is running. For alerts, add ALERT_URL and
  # HEARTBEAT_URL to app.env.
  beat:
    <<: [*app, *long-running]
    command: [beat, --loglevel=INFO, --schedule=/var/lib/beat/schedule, --pidfile=]
    volumes: ["beat:/var/lib/beat"]

  # It needs a token before it starts:
  #   docker compose run --rm worker harness console token create NAME --permission all
  #   docker compose up --detach console
  console:
    <<: [*app, *long-running]
    profiles: [console]
    command: [harness, console, --host=0.0.0.0]
    ports: ["127.0.0.1:8100:8100"]

  flower:
    <<: [*app, *long-running]
    env_file: [deploy/secrets/app.env, deploy/secrets/flower.env]
    command: [flower, --address=0.0.0.0, --port=5555]
    # Loopback only, because Flower shows job arguments. Use a TLS proxy for remote access.
    ports: ["127.0.0.1:5555:5555"]
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as u; u.urlopen('http://127.0.0.1:5555/healthcheck', timeout=5)"]
      interval: 30s
      timeout: 10s
      retries: 3
      start_period: 30s

  postgres:
    image: docker.io/library/postgres:18-bookworm
    env_file: [deploy/secrets/postgres.env]
    environment:
      POSTGRES_USER: ledger
      POSTGRES_DB: ledger
    command:
      - postgres
      - -c
      - max_connections=50
      # End abandoned transactions. Keep this above task_time_limit (300 s).
      - -c
      - idle_in_transaction_session_timeout=360s
      - -c
      - log_lock_waits=on
    restart: unless-stopped
    stop_grace_period: 60s
    shm_size: 256mb
    volumes: ["postgres:/var/lib/postgresql"]
    healthcheck:
      # Check over TCP, because the temporary server that initializes the database listens only on a Unix socket.
      test: [CMD, pg_isready, --quiet, --host=127.0.0.1, --username=ledger, --dbname=ledger]
      interval: 5s
      timeout: 5s
      retries: 12
      start_period: 30s

  rabbitmq:
    image: docker.io/library/rabbitmq:3.13
    # RabbitMQ stores its data under the host name, so it must not change.
    hostname: rabbitmq
    env_file: [deploy/secrets/rabbitmq.env]
    environment:
      RABBITMQ_DEFAULT_USER: ledger
    configs:
      - source: rabbitmq
        target: /etc/rabbitmq/conf.d/20-ledger.conf
    restart: unless-stopped
    stop_grace_period: 60s
    volumes: ["rabbitmq:/var/lib/rabbitmq"]
    healthcheck:
      test: [CMD, rabbitmq-diagnostics, --quiet, check_port_connectivity]
      interval: 15s
      timeout: 15s
      retries: 8
      start_period: 60s

configs:
  rabbitmq:
    content: |
      # Milliseconds before an unacknowledged message closes its channel and is redelivered. Keep this above
      # task_time_limit (300 s) plus harness_outage_hold (900 s).
      consumer_timeout = 1800000

volumes:
  beat:
  postgres:
  rabbitmq:
