name: Campaigns

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        run: echo "names=$(make --silent campaign-names)" >>"$GITHUB_OUTPUT"

  campaign:
    name: ${{ matrix.name }}
    needs: list
    runs-on: ubuntu-latest
    # The silence campaign takes two hours on each of its two brokers.
    timeout-minutes: 330
    strategy:
      fail-fast: false
      matrix:
        name: ${{ fromJSON(needs.list.outputs.names) }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: ./.github/actions/servers
      - if: matrix.name == 'failover'
        run: |
          micromamba create -qy -p "$RUNNER_TEMP/rabbitmq4" -c conda-forge 'rabbitmq-server=4'
          echo "RABBITMQ4_PREFIX=$RUNNER_TEMP/rabbitmq4" >>"$GITHUB_ENV"
      - run: |
          sudo apt-get install -y -qq --no-install-recommends prometheus
          sudo systemctl stop prometheus  # a campaign starts its own
      # With CI=true, pytest would reject a missing browser or Prometheus, which the CI workflow covers.
      - run: env -u CI make campaign NAME=${{ matrix.name }}
