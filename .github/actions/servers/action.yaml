name: Servers
description: Install Python, the servers that are not embedded, and micromamba for other versions.

runs:
  using: composite
  steps:
    - uses: actions/setup-python@v5
      with:
        python-version-file: .python-version
    - uses: mamba-org/setup-micromamba@v2
    - shell: bash
      run: |
        sudo apt-get update -qq
        sudo apt-get install -y -qq --no-install-recommends rabbitmq-server pgbouncer
        sudo systemctl stop rabbitmq-server pgbouncer  # the tests start their own
