# shellcheck shell=bash
# The parts of `.ci/full` that test the console, the packages and the deployment files.

prepare_binary() {
  if [ -z "${BINARY:-}" ]; then prepare_tests; fi
  BINARY=$(realpath "${BINARY:-$CARGO_TARGET_DIR/debug/borough}")
  export BINARY
}

# on_test_machines ARG...: runs tests from deploy/package/tests in namespaces of their own.
on_test_machines() {
  if [ "$EUID" -ne 0 ]; then
    echo "these tests need root, for debootstrap, mounts and network namespaces" >&2
    return 1
  fi
  need debootstrap:debootstrap dpkg-shlibdeps:dpkg-dev ip:iproute2 pgrep:procps openssl:openssl
  need_python_tools
  DEBIAN_ROOT=$(realpath -m "$CARGO_TARGET_DIR/debian")
  export DEBIAN_ROOT
  if [ ! -e "$DEBIAN_ROOT/complete" ]; then
    rm -rf --one-file-system "$DEBIAN_ROOT"
    unshare --mount debootstrap --variant=minbase --include=systemd,procps,curl,nginx,prometheus,man-db,zsh \
      bookworm "$DEBIAN_ROOT" | tail -n 3
    touch "$DEBIAN_ROOT/complete"
  fi
  unshare --net --pid --kill-child --mount-proc \
    python3 -B -m unittest discover --verbose --buffer --start-directory deploy/package/tests "$@"
}

part_console() {
  need chromium:chromium
  need_console_tools
  prepare_binary
  npm --prefix router/console run browser
}

part_packages() {
  prepare_binary
  on_test_machines -k test_archive -k test_deb
}

part_cargo-install() {
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  git clone --quiet . "$work/clone"
  (cd "$work" && CARGO_TARGET_DIR=$work/target cargo install --git "file://$work/clone" --locked --features otlp,s3,kafka --root . borough)
  BINARY=$work/bin/borough on_test_machines -k test_bare_binary
}

part_manifests() {
  need_conda kubectl:kubernetes-client docker-compose:docker-compose actionlint:actionlint
  actionlint
  prepare_binary
  on_test_machines -k Compose -k Kubernetes
}
