version: 2
updates:
  - package-ecosystem: pip
    directory: /
    schedule:
      interval: weekly
    # The lower bounds in pyproject.toml are tested promises, so only the upper ones may move.
    versioning-strategy: increase-if-necessary
    groups:
      # These get their own pull request, because the harness patches them.
      patched:
        patterns: [celery, kombu, billiard, amqp, sqlalchemy, django]
      others:
        patterns: ["*"]
  - package-ecosystem: github-actions
    directories: [/, /.github/actions/servers]
    schedule:
      interval: monthly
    groups:
      actions:
        patterns: ["*"]
