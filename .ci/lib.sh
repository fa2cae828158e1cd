# shellcheck shell=bash
# Functions shared by the scripts in this folder. They expect the repository root as the working directory.

export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}

# need COMMAND:PACKAGE...: installs the Debian package of each command that is missing.
need() {
  local tool missing=()
  for tool; do
    command -v "${tool%%:*}" >/dev/null || missing+=("${tool##*:}")
  done
  if [ ${#missing[@]} -eq 0 ]; then return; fi
  if [ "$EUID" -ne 0 ] || ! command -v apt-get >/dev/null; then
    echo "install these packages first: ${missing[*]}" >&2
    return 1
  fi
  apt-get update -qq
  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}"
}

# need_conda COMMAND:PACKAGE...: puts these conda-forge packages on the PATH. Without micromamba, install them yourself.
need_conda() {
  local tool prefix
  for tool; do
    prefix=$CARGO_TARGET_DIR/tools/${tool##*:}
    PATH=$prefix/bin:$PATH
    command -v "${tool%%:*}" >/dev/null || micromamba create --quiet --yes --prefix "$prefix" -c conda-forge "${tool##*:}"
  done
}

# conda_environment NAME PACKAGE...: puts these versions of conda-forge packages first on the PATH.
conda_environment() {
  local prefix=$CARGO_TARGET_DIR/tools/$1
  if ! grep -qsxF "$*" "$prefix/requested"; then
    rm -rf "$prefix"
    micromamba create --quiet --yes --prefix "$prefix" -c conda-forge "${@:2}" || return
    echo "$*" >"$prefix/requested"
  fi
  PATH=$prefix/bin:$PATH
}

# Needs Node.js 26 or later, which is newer than Debian 12's.
need_console_tools() {
  need_conda npm:nodejs
  npm --prefix router/console ci --no-audit --no-fund --loglevel=error
}

need_python_tools() {
  local venv=$CARGO_TARGET_DIR/tools/python
  python3 -c 'import ensurepip' 2>/dev/null || need ensurepip:python3-venv
  [ -x "$venv/bin/pip" ] || python3 -m venv "$venv"
  PATH=$venv/bin:$PATH
  pip install --quiet --disable-pip-version-check -r deploy/package/tests/requirements.txt
}

# Prepares the TypeScript and Python drivers of jepsen-tests/clients. The TypeScript client must be built.
build_drivers() {
  need_python_tools
  pip install --quiet --disable-pip-version-check --editable "client/python[pydantic]"
  need_conda npm:nodejs
  client/typescript/node_modules/.bin/tsc --project jepsen-tests/clients
}

build_clients() {
  need_conda npm:nodejs
  npm --prefix client/typescript ci --no-audit --no-fund --loglevel=error
  npm --prefix client/typescript run --silent build
  build_drivers
}

# run_with_clients SCRIPT ARG...: runs a script of jepsen-tests/clients, after `build_drivers`.
run_with_clients() {
  need_conda npm:nodejs
  PYTHONPATH=$PWD/jepsen-tests/launch "$CARGO_TARGET_DIR/tools/python/bin/python" -B "jepsen-tests/clients/$1" "${@:2}"
}

need_postgres() {
  # Debian keeps the server's programs off the PATH.
  local initdb=(/usr/lib/postgresql/*/bin/initdb)
  command -v initdb >/dev/null || need "${initdb[0]}:postgresql"
}

# test_with_postgres MARKERS [NAMES]: runs those tests of migrations and the PostgreSQL sink on the debug build.
test_with_postgres() {
  need python3:python3 openssl:openssl
  need_postgres
  command -v pgbouncer >/dev/null || need /usr/sbin/pgbouncer:pgbouncer
  need_python_tools
  pip install --quiet --disable-pip-version-check -r jepsen-tests/postgres/requirements.txt
  BOROUGH_BIN=$CARGO_TARGET_DIR/debug/borough python3 -B -m pytest -q -p no:cacheprovider -m "$1" -k "${2:-}" jepsen-tests/postgres
}

# Puts conda-forge's newest PostgreSQL first on the PATH. Root runs it as `nobody`, who may not reach the target folder.
use_newest_postgres() {
  CARGO_TARGET_DIR=/tmp/borough-ci-$UID conda_environment postgres postgresql
  postgres --version
}

# jemalloc and ring are C.
need_build_tools() {
  need cc:gcc make:make curl:curl git:git
}

# readme_command MARKER: prints the first cargo command after `<!-- MARKER -->` in the README.
readme_command() {
  awk -v marker="<!-- $1 -->" '
    index($0, marker) { marked = 1 }
    marked && /^(\$ )?cargo / { sub(/^\$ /, ""); sub(/ +#.*/, ""); print; found = 1; exit }
    END { if (!found) { print "README.md has no cargo command after " marker > "/dev/stderr"; exit 1 } }
  ' README.md
}

# Every build asks for these packages and features, because any others would compile the dependencies again.
workspace=(--workspace --all-features --locked)

# The fault tests that `.ci/run` defers to the time that its other parts leave, as filters. See deferred.py.
# shellcheck disable=SC2034
deferred=(
  slow::{defects,preload}:: slow::remedies::{for_one_node,for_several_nodes}
  slow::lifecycle::{identity,operator_faults,readiness,serve_faults,slow_start}::
  slow::load::{costly::,embedded::flood::,tenants::tenants_cannot}
  slow::outages::{lost_quorum,relay,slow_disk,slow_links}::
  slow::placement::{growth,locality,moves::settings,replica_count}:: slow::placement::moves::moves_survive
  slow::resharding::{hot::,large::a_follower,shrinking::a_cluster_replaces,shrinking::an_interrupted}
  slow::storage::{bounded_disk,damage,erasure::logs,full_disks,full_follower}::
  slow::time::{clocks,future_cuts,time_repair}::
  slow::chaos::{a_run_goes_on,backups_are_consistent_while_,documents_go_when,increments_cut}
  slow::chaos::{resent_writes_apply_once_over,sessions_of_the_client,reads_are_as_fresh,unique_values_have_one_owner}
  slow::chaos::{transactions_and_indexes_share,transfers_are_atomic,watchers_miss_no_change_while_leaders}
)

run_tests() {
  echo "\$ cargo test ${workspace[*]} $*"
  cargo test "${workspace[@]}" "$@"
}

# build_targets TARGET...: also builds the programs and the fault injection library, which a test would otherwise compile
# while others run.
build_targets() {
  cargo build "${workspace[@]}" --profile test --lib --bins "$@" --timings
}

build_tests() {
  build_targets --tests
}

step_times=()
failed=0
keep_going=

# measure FILE COMMAND...: runs the command, and writes its exit status, wall seconds and CPU seconds to the file.
measure() {
  local start=$SECONDS status cpu
  : >"$1"
  # `if` or `||` would turn off `set -e` inside the command.
  set +e
  (set -e; "${@:2}"; times >"$1")
  status=$?
  set -e
  cpu=$(awk -F '[ms ]+' '{ sum += 60 * ($1 + $3) + $2 + $4 } END { print int(sum) }' "$1")
  echo "$status $((SECONDS - start)) $cpu" >"$1"
}

# end_step NAME FILE: records what `measure` wrote. Exits after a failure, unless `keep_going` is set.
end_step() {
  local name=$1 status wall cpu
  read -r status wall cpu <"$2"
  rm "$2"
  if [ "$status" -ne 0 ]; then name+=" (FAILED)" failed=$status; fi
  step_times+=("$(format_time "$wall")  $(format_time "$cpu")  $name")
  if [ "$status" -ne 0 ] && [ -z "$keep_going" ]; then finish || exit; fi
}

# step NAME COMMAND...
step() {
  local result
  result=$(mktemp)
  printf '\n== %s\n' "$1"
  measure "$result" "${@:2}"
  end_step "$1" "$result"
}

format_time() {
  printf '%3d:%02d' $(($1 / 60)) $(($1 % 60))
}

# Prints the times, and returns the status of the last step that failed.
finish() {
  printf '\n== times (min:s)\n  wall     CPU\n'
  printf '%s\n' "${step_times[@]}" "$(format_time "$SECONDS")          total"
  return "$failed"
}
