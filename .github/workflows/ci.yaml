name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v5
      - id: list
        run: echo "parts=$(.ci/run --list | jq -Rnc '[inputs]')" >>"$GITHUB_OUTPUT"

  check:
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 75
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    env:
      RUSTUP_TOOLCHAIN: 1.100.1
      PART: ${{ matrix.part }}
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-node@v5
        with: {node-version: 26}
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component rustfmt,clippy
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.part }}
      - if: matrix.part == 'site'
        uses: taiki-e/install-action@v2
        with: {tool: mdbook@0.5.2}
      - if: startsWith(matrix.part, 'deferred')
        uses: mamba-org/setup-micromamba@v2
      - if: startsWith(matrix.part, 'deferred')
        run: sudo apt-get update && sudo apt-get install -y kcat pgbouncer redis-server
      - run: .ci/run "$PART"
