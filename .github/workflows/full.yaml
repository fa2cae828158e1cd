name: Full checks

on:
  schedule:
    - cron: 17 3 * * 0
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v5
      # GitHub's runners lack cgroup v1, and promise only 14 GB of disk. A part that needs more says so in the list.
      - id: list
        run: echo "parts=$(.ci/full --list | awk '$2 ~ /^[0-9]+$/ && !/cgroup v1|GB of disk/ { print $1 }' | jq -Rnc '[inputs]')" >>"$GITHUB_OUTPUT"

  part:
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # The scripts install Debian packages, and the package tests create namespaces and mounts.
    container:
      image: rust:1.100.1-bookworm
      options: --init --privileged
    env:
      RUSTUP_TOOLCHAIN: 1.100.1
      PART: ${{ matrix.part }}
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    steps:
      # The upgrade tests build an earlier commit.
      - uses: actions/checkout@v5
        with: {fetch-depth: 0}
      - uses: actions/setup-node@v5
        with: {node-version: 26}
      - uses: mamba-org/setup-micromamba@v2
      - run: chown -R root .
      - run: .ci/full "$PART"
      - uses: actions/upload-artifact@v5
        if: always() && matrix.part == 'console'
        with: {name: screenshots, path: target/console}
      # A seed does not repeat a chaos run's interleaving, so its history and logs may be the only evidence.
      - uses: actions/upload-artifact@v5
        if: failure()
        with:
          name: runs-${{ matrix.part }}
          path: |
            target/jepsen
            !target/jepsen/other-build
          if-no-files-found: ignore
          retention-days: 14
