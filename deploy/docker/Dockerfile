# syntax=docker/dockerfile:1
# From the root of the repository: docker build -f deploy/docker/Dockerfile -t borough .
# Run CLI commands with `docker run --init`: as PID 1 they would ignore Ctrl-C.

FROM rust:1.95.0-bookworm AS build
# Use the image's toolchain instead of downloading the one in rust-toolchain.toml. Keep it equal to the tag above.
ENV RUSTUP_TOOLCHAIN=1.95.0
WORKDIR /src
COPY . .
# protoc is not needed: the .proto files are compiled in Rust.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    cargo build --release --locked -p borough && cp target/release/borough /borough

FROM gcr.io/distroless/cc-debian12:nonroot
COPY --from=build /borough /usr/local/bin/borough
# A node keeps its data here; mount a volume.
WORKDIR /var/lib/borough
ENTRYPOINT ["/usr/local/bin/borough"]
CMD ["--help"]
