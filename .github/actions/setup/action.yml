name: Set up
description: Prepares the job's container. The make targets install everything else.

runs:
  using: composite
  steps:
    # The checkout belongs to the runner's user, but the container runs as root.
    - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      shell: sh
    - uses: actions/setup-go@v6
      with:
        go-version: "^1.26.6"
        cache: false
    # Debian 12's Node.js is too old for Playwright.
    - uses: actions/setup-node@v5
      with:
        node-version: 22
