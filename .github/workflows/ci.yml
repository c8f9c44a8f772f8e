name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    # The setup scripts name Debian 12 packages. The tests create namespaces and cgroups, and need their orphans reaped.
    container:
      image: rust:1.95-bookworm
      options: --privileged --cgroupns=host --init
    steps:
      - uses: actions/checkout@v5
        with:
          # The takeover test builds the last release from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - uses: actions/cache@v4
        with:
          path: ~/.cache/meshwork/tools
          key: tools-${{ hashFiles('scripts/tools', 'testing/lab/tests/fixtures/**/go.sum') }}
          restore-keys: tools-
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cache/meshwork/dependencies.tar
            ~/.cache/meshwork/released
          key: build-${{ hashFiles('Cargo.lock', '**/Cargo.toml', 'scripts/released', '.github/workflows/ci.yml') }}
          restore-keys: build-
      - run: .ci/run
