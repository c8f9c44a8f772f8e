name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read
  packages: write

jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # The image takes its C library and firewall tools from the build machine, which must be Debian 12.
    container: rust:1.95-bookworm
    env:
      REGISTRY_AUTH_FILE: /tmp/registry-auth.json
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag names the version
        run: |
          version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml | head -n 1)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "cannot release $GITHUB_REF_NAME: Cargo.toml has version $version; correct one of them" >&2
            exit 1
          fi
      - uses: ./.github/actions/setup
      - run: scripts/setup release
      - name: Log in to the registry
        run: printf %s "$TOKEN" | skopeo login --username "$GITHUB_ACTOR" --password-stdin ghcr.io
        env:
          TOKEN: ${{ github.token }}
      - run: make release push IMAGE="ghcr.io/$(echo "$GITHUB_REPOSITORY" | tr '[:upper:]' '[:lower:]')"
      - uses: actions/upload-artifact@v4
        with:
          name: meshwork-${{ github.ref_name }}
          path: target/dist
          if-no-files-found: error
