name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      suites: ${{ steps.list.outputs.suites }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        shell: bash
        run: |
          suites=$(make --silent list-suites | jq --raw-input --compact-output 'split(" ")')
          echo "suites=$suites" >>"$GITHUB_OUTPUT"

  # Each suite gets a runner of its own, because a job may take at most six hours.
  test:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON(needs.list.outputs.suites) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1.95-bookworm
      options: --privileged --cgroupns=host --init
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade tests build the releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      # Only CI saves the tools, because some suites install none.
      - uses: actions/cache/restore@v4
        with:
          path: ~/.cache/meshwork/tools
          key: tools-${{ hashFiles('scripts/tools', 'testing/lab/tests/fixtures/**/go.sum') }}
          restore-keys: tools-
      - run: make test-all SUITES="$SUITE"
        env:
          SUITE: ${{ matrix.suite }}
