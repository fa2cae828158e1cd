name: Advisories

on:
  push:
    branches: [main]
  pull_request:
  # Advisories appear without any change here.
  schedule:
    - cron: 43 4 * * *

permissions:
  contents: read

jobs:
  rustsec:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
      - uses: EmbarkStudios/cargo-deny-action@v2
        # Its container has no bash for the compiler wrapper.
        env: {RUSTC_WRAPPER: ""}
        with: {command: check advisories, rust-version: 1.100.1}
