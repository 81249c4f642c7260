name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  tests:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        part: [1/3, 2/3, 3/3]
    # Debian: .ci/install_servers installs RabbitMQ, chromium and pgbouncer from its packages, as root.
    container:
      image: docker.io/library/python:3.15-bookworm
      options: --init --shm-size=1g
    steps:
      - uses: actions/checkout@v4
        with:
          # The compatibility tests run earlier releases, which they take from the history.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # .ci/stranger installs its own Python with it.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run ${{ matrix.part }}

  # The README's command, with only the packages that it installs itself and no optional server.
  short:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: make test

  versions:
    name: ${{ matrix.lane }}, PostgreSQL ${{ matrix.postgres }}
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        # The lanes of tests/compat/versions/lanes.py.
        include:
          - {lane: lowest, postgres: 18}
          - {lane: postgres14, postgres: 14}
          - {lane: postgres15, postgres: 15}
          - {lane: postgres16, postgres: 16}
          - {lane: postgres17, postgres: 17}
          - {lane: latest, postgres: 18}
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/servers
      - run: make compat LANES=${{ matrix.lane }}

  # The README's demo, and what a job promises, on the embedded servers.
  macos:
    runs-on: macos-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: make demo
      - run: make .venv/.ready
      - run: .venv/bin/python -m pytest -m "not rabbitmq" tests/test_specification.py tests/dev/test_embedded.py

  workflows:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
        with:
          environment-name: lint
          create-args: -c conda-forge actionlint=1.7
      - run: micromamba run -n lint actionlint
