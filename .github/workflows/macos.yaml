name: macOS

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  check:
    runs-on: macos-15
    timeout-minutes: 90
    env:
      RUSTUP_TOOLCHAIN: 1.100.1
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: Swatinem/rust-cache@v2
      - run: cargo build --locked
      # The cluster tests and the simulation need Linux.
      - run: >
          cargo test --locked --lib --no-fail-fast
          -p borough -p borough-proto -p borough-node -p borough-placement -p borough-state -p borough-storage -p borough-router -p borough-client -p borough-backup -p borough-sink -p borough-transfer
      - name: Write and read a document
        run: |
          target/debug/borough dev --data-dir "$RUNNER_TEMP/data" --port 8080 &
          url=http://127.0.0.1:8080/v1/users/1
          curl --fail --retry 60 --retry-delay 2 --retry-all-errors -X PUT "$url" --json '{"name":"Ada"}'
          curl --fail "$url" | grep Ada
          kill $!
