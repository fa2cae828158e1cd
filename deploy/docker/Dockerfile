# syntax=docker/dockerfile:1
# From the root of the repository: docker build -f deploy/docker/Dockerfile -t borough .
# Run CLI commands with `docker run --init`: as PID 1 they would ignore Ctrl-C.

# With `--sbom=true`, also list the crates in Cargo.lock.
ARG BUILDKIT_SBOM_SCAN_CONTEXT=true

FROM rust:1.100.1-bookworm AS build
# Use the image's toolchain instead of downloading the one in rust-toolchain.toml. Keep it equal to the tag above.
ENV RUSTUP_TOOLCHAIN=1.100.1
WORKDIR /src
COPY . .
ARG GIT_COMMIT
# Arm kernels may use 64 KiB pages, which jemalloc must be built for.
# protoc is not needed: the .proto files are compiled in Rust.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    if [ "$(uname -m)" = aarch64 ]; then export JEMALLOC_SYS_WITH_LG_PAGE=16; fi && \
    cargo build --release --locked -p borough && cp target/release/borough /borough && mkdir /data

FROM gcr.io/distroless/cc-debian13:nonroot
ARG GIT_COMMIT
LABEL org.opencontainers.image.title="Borough" \
      org.opencontainers.image.description="A sharded, Raft-replicated JSON document store" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.revision="$GIT_COMMIT"
COPY --from=build /borough /usr/local/bin/borough
# A node keeps its data here; mount a volume. A new volume inherits the owner.
COPY --from=build --chown=65532:65532 /data /var/lib/borough
WORKDIR /var/lib/borough
EXPOSE 7070 7071 8080
HEALTHCHECK --interval=10s --start-period=5m CMD ["/usr/local/bin/borough", "doctor", "--quick", "--fallback=127.0.0.1:7071"]
ENTRYPOINT ["/usr/local/bin/borough"]
CMD ["--help"]
