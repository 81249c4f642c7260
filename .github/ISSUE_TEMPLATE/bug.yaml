name: Bug report
description: Something behaves differently from what the manual says.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: To report a vulnerability, follow SECURITY.md instead. Remove passwords and personal data from what you paste.
  - type: textarea
    id: problem
    attributes:
      label: What happened
      description: What you did, what you expected and what you saw. A small app that reproduces it helps most.
    validations:
      required: true
  - type: textarea
    id: check
    attributes:
      label: Output of harness check
      description: Run `celery -A yourapp harness check` where the workers run.
      render: text
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Versions and setup
      description: >-
        The output of `celery harness --version` and `celery --version`, your PostgreSQL version, broker and worker pool, and
        whether the task is a tracked task or a job.
    validations:
      required: true
  - type: textarea
    id: evidence
    attributes:
      label: Logs
      description: The worker's log, and `celery -A yourapp harness job ID` for an affected task.
      render: text
