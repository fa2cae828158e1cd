# Publishes the manual on GitHub Pages. Start it by hand after a release.
# The repository needs "GitHub Actions" as the source under Settings > Pages.
name: Manual

on: workflow_dispatch

permissions:
  contents: read
  pages: write
  id-token: write

concurrency: manual

jobs:
  publish:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    steps:
      - uses: actions/checkout@v5
      - uses: taiki-e/install-action@v2
        with: {tool: mdbook@0.5.2}
      - run: .ci/run site
      - uses: actions/upload-pages-artifact@v4
        with: {path: target/site}
      - id: deploy
        uses: actions/deploy-pages@v4
