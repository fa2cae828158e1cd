# shellcheck shell=bash
# The parts of `.ci/full` that test the console, the packages and the deployment files.

prepare_binary() {
  if [ -z "${BINARY:-}" ]; then build_tests; fi
  BINARY=$(realpath "${BINARY:-$CARGO_TARGET_DIR/debug/borough}")
  export BINARY PACKAGE_TEST_HOOKS=1
}

unittest=(python3 -B -m unittest discover --verbose --start-directory deploy/package/tests)

# on_test_machines ARG...: runs installation tests in namespaces of their own.
on_test_machines() {
  if [ "$EUID" -ne 0 ]; then
    echo "these tests need root, for debootstrap, mounts and network namespaces" >&2
    return 1
  fi
  need debootstrap:debootstrap dpkg-shlibdeps:dpkg-dev ip:iproute2 pgrep:procps openssl:openssl
  need_python_tools
  DEBIAN_ROOT=$(realpath -m "$CARGO_TARGET_DIR/debian")
  export DEBIAN_ROOT
  local included=systemd,dbus,sudo,procps,curl,nginx,man-db,zsh
  if ! grep -qsxF $included "$DEBIAN_ROOT/complete"; then
    rm -rf --one-file-system "$DEBIAN_ROOT"
    unshare --mount debootstrap --variant=minbase --include=$included bookworm "$DEBIAN_ROOT" | tail -n 3
    echo $included >"$DEBIAN_ROOT/complete"
  fi
  unshare --net --pid --kill-child --mount-proc "${unittest[@]}" --buffer --pattern 'test_install*.py' "$@"
}

part_console() {
  need chromium:chromium
  need_console_tools
  prepare_binary
  npm --prefix router/console run browser
}

part_packages() {
  prepare_binary
  on_test_machines -k test_archive -k test_deb -k test_notify
}

part_cargo-install() {
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  git clone --quiet . "$work/clone"
  (cd "$work" && CARGO_TARGET_DIR=$work/target cargo install --git "file://$work/clone" --locked --root . borough)
  BINARY=$work/bin/borough on_test_machines -k test_bare_binary
}

part_manifests() {
  need_conda kubectl:kubernetes-client docker-compose:docker-compose actionlint:actionlint
  actionlint
  need_python_tools
  "${unittest[@]}" --pattern test_manifests.py
}

need_container_tools() {
  .ci/sandbox --check
  # The variable keeps the packages from starting their services.
  SYSTEMD_OFFLINE=1 need dockerd:docker.io containerd:containerd runc:runc tini:tini iptables:iptables ip:iproute2 prometheus:prometheus python3:python3
}

part_compose() {
  need_container_tools
  conda_environment compose docker-compose=2.40 nginx=1.30
  prepare_binary
  .ci/sandbox "${unittest[@]}" --pattern test_compose.py
}

part_kubernetes() {
  need_container_tools
  need /usr/lib/cni/bridge:containernetworking-plugins conntrack:conntrack openssl:openssl
  conda_environment kubernetes kubernetes-{client,server,node}=1.34 etcd=3.4 coredns=1.8
  need_python_tools
  prepare_binary
  .ci/sandbox "${unittest[@]}" --pattern test_kubernetes.py
}
