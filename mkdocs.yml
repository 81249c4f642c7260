# Built by Zensical, the successor of Material for MkDocs by the same authors, which reads this file's format.
# `make docs` lays the sources out in build/docs (docs/make/build.py) and builds site/ from there.
site_name: celery-job-harness
site_description: Celery jobs that take effect exactly once, or leave evidence.
docs_dir: build/docs
site_dir: site
use_directory_urls: false

theme:
  variant: modern
  language: en
  # No fonts from elsewhere: the site works without network.
  font: false
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: lucide/sun, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: lucide/moon, name: Light }
  features:
    - navigation.sections
    - navigation.top
    - content.code.copy
    - toc.follow

extra:
  generator: false

plugins:
  - search

markdown_extensions:
  - abbr
  - admonition
  - attr_list
  - md_in_html
  - tables
  - toc:
      permalink: true
  - pymdownx.details
  - pymdownx.highlight
  - pymdownx.superfences

nav:
  - Overview: index.md
  - Tutorial: tutorial.md
  - How to:
      - Adopt it in a project: howto/adopt.md
      - Migrating from Celery: howto/from-plain-celery.md
      - Tracked tasks: howto/tracking.md
      - SQLAlchemy, Flask and FastAPI: howto/sqlalchemy.md
      - Locks, commits and checkpoints: howto/transactions.md
      - Django: howto/django.md
      - Enqueue in a transaction: howto/enqueue.md
      - Receive messages of others: howto/receive.md
      - Receive webhooks: howto/receive-webhooks.md
      - Receive from a Redis stream: howto/receive-redis-streams.md
      - Receive from Google Pub/Sub: howto/receive-pubsub.md
      - Receive what a broker gave up: howto/receive-dead-letters.md
      - Large arguments: howto/attached.md
      - Order per key: howto/ordering.md
      - Batching: howto/batching.md
      - Effects outside of the database: howto/external-effects.md
      - How often a job is tried again: howto/retries.md
      - Wait for what is not there yet: howto/not-ready.md
      - Replay without a person: howto/replay.md
      - Pause: howto/pause.md
      - Chains, groups, chords: howto/canvas.md
      - Types: howto/typing.md
      - Test jobs: howto/testing.md
      - Deploy: howto/deploy.md
      - Check a configuration: howto/check.md
      - Upgrade: howto/upgrades.md
      - Metrics: howto/metrics.md
      - Alerts: howto/alerts.md
      - Audit: howto/audit.md
      - The console: howto/console.md
      - Who may use the console: howto/console-access.md
      - Flower: howto/flower.md
      - "Runbook: dead letters": howto/runbook.md
  - Explanation:
      - The laws: explanation/laws.md
      - The life of a job: explanation/life.md
      - Comparison: explanation/comparison.md
      - Beside other job queues, measured: explanation/peers.md
      - When not to use it: explanation/when-not.md
      - What it costs: explanation/costs.md
      - Performance: explanation/performance.md
  - Reference:
      - What each failure turns into: reference/failures.md
      - Where it is proven: reference/proofs.md
      - Settings: reference/settings.md
      - Commands: reference/cli.md
      - Python API: reference/api.md
      - HTTP API: reference/http-api.md
      - How fast the relay is, measured: reference/relay.md
      - Tables: reference/tables.md
      - Reasons: reference/reasons.md
      - Events and log lines: reference/events.md
      - Metrics: reference/metrics.md
      - Glossary: glossary.md
  - Decisions:
      - 1. Generation numbers: decisions/0001-generation-numbers.md
      - 2. The parent records through a child: decisions/0002-parent-records-through-a-child.md
      - 3. What the model and attacks changed: decisions/0003-what-the-model-and-attacks-changed.md
      - 4. Canvas: decisions/0004-canvas.md
      - 5. BEGIN travels with the fence: decisions/0005-begin-travels-with-the-fence.md
      - 6. Order per key: decisions/0006-order-per-key.md
      - 8. A claim is a generation of the inbox row: decisions/0008-a-claim-is-a-generation.md
      - 10. Steps that can not be sent: decisions/0010-steps-that-cannot-be-sent.md
      - 11. The fetch in one step: decisions/0011-fetch-in-one-step.md
      - 12. The rooms of the code: decisions/0012-the-rooms-of-the-code.md
      - 13. Each row says how long it is kept: decisions/0013-each-row-says-how-long-it-is-kept.md
      - 14. Short jobs go together: decisions/0014-short-jobs-go-together.md
      - 15. Prune reads what it deletes: decisions/0015-prune-reads-what-it-deletes.md
