name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  check:
    uses: ./.github/workflows/ci.yaml

  packages:
    needs: check
    strategy:
      matrix:
        include:
          - {runner: ubuntu-24.04, page-bits: 12}
          # jemalloc aborts on a kernel with larger pages than it was built for.
          - {runner: ubuntu-24.04-arm, page-bits: 16}
    runs-on: ${{ matrix.runner }}
    # Debian 11, so that the binary runs with glibc 2.31 and later.
    container: rust:1.100.1-bullseye
    env:
      RUSTUP_TOOLCHAIN: 1.100.1
      GIT_COMMIT: ${{ github.sha }}
      JEMALLOC_SYS_WITH_LG_PAGE: ${{ matrix.page-bits }}
    steps:
      - uses: actions/checkout@v5
      - run: cargo build --release --locked
      - name: Check that the tag matches the version
        run: test "$(target/release/borough --version)" = "borough ${GITHUB_REF_NAME#v}"
      - run: .ci/first-command target/release/borough dev
      - run: deploy/package/build target/release/borough dist archive deb wheel npm
      - uses: actions/upload-artifact@v5
        with:
          name: ${{ matrix.runner }}
          path: dist

  clients:
    needs: check
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-node@v5
        with: {node-version: 26}
      - run: deploy/package/build-clients dist typescript python
      - uses: actions/upload-artifact@v5
        with: {name: clients, path: dist}

  image:
    needs: packages
    strategy:
      matrix:
        include:
          - {runner: ubuntu-24.04, arch: amd64}
          - {runner: ubuntu-24.04-arm, arch: arm64}
    runs-on: ${{ matrix.runner }}
    permissions: {contents: read, packages: write}
    env:
      ARCH: ${{ matrix.arch }}
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v5
      - run: docker buildx create --use
      - run: >
          docker buildx build --file deploy/docker/Dockerfile --load
          --build-arg "GIT_COMMIT=$GITHUB_SHA" --tag borough:candidate .
      - name: Start the image, and write and read a document
        run: |
          test "$(docker run --rm borough:candidate --version 2>&1)" = "borough ${GITHUB_REF_NAME#v}"
          docker run --detach --name borough --network host borough:candidate serve
          trap 'docker logs borough' EXIT
          url=http://127.0.0.1:8080/v1/users/1
          curl --fail --retry 30 --retry-delay 2 --retry-all-errors -X PUT "$url" --json '{"name":"Ada"}'
          curl --fail "$url" | grep Ada
          docker exec borough borough doctor --quick
          docker stop borough
      - run: docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
      # This takes the layers that were just tested from the builder's cache. `--load` cannot keep an SBOM.
      - run: >
          docker buildx build --file deploy/docker/Dockerfile --sbom=true --push
          --build-arg "GIT_COMMIT=$GITHUB_SHA"
          --label "org.opencontainers.image.version=${GITHUB_REF_NAME#v}"
          --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
          --tag "ghcr.io/${GITHUB_REPOSITORY,,}:$GITHUB_REF_NAME-$ARCH" .

  publish:
    needs: [image, clients]
    runs-on: ubuntu-24.04
    # Only this job can sign, and it runs none of the code that a build pulls in.
    permissions: {contents: write, packages: write, id-token: write, attestations: write}
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/download-artifact@v6
        with: {path: dist, merge-multiple: true}
      - run: docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
      - id: image
        run: |
          name=ghcr.io/${GITHUB_REPOSITORY,,}
          image=$name:$GITHUB_REF_NAME
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
          digest=$(docker buildx imagetools inspect "$image" --format '{{json .Manifest}}' | jq -er .digest)
          printf 'name=%s\ndigest=%s\n' "$name" "$digest" >>"$GITHUB_OUTPUT"
      - uses: actions/attest@v4
        with:
          subject-name: ${{ steps.image.outputs.name }}
          subject-digest: ${{ steps.image.outputs.digest }}
      - uses: actions/attest@v4
        with: {subject-path: dist/*}
      - run: gh release create "$GITHUB_REF_NAME" dist/* --repo "$GITHUB_REPOSITORY" --draft --generate-notes
