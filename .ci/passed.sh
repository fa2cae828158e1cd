# shellcheck shell=bash
# Records which parts of `.ci/full` have passed on which commit, so that a long check can resume.

# Prints the folder of this commit's records. Fails if a part would test anything but the commit, or less than all of it.
records() {
  local changes commit
  changes=$(git status --porcelain) && commit=$(git rev-parse HEAD) || return
  [ -z "$changes${BINARY:-}${JEPSEN_BIN:-}${JEPSEN_PRELOAD:-}${JEPSEN_CASE:-}${LARGE:-}${CHURN:-}" ] || return
  echo "$CARGO_TARGET_DIR/passed/$commit"
}

warn_unless_recording() {
  records >/dev/null || echo "no part counts as passed: the work tree has changes, or a variable replaces what is tested" >&2
}

has_passed() {
  local folder
  folder=$(records) && [ -e "$folder/$1" ]
}

# record PART COMMAND...: runs the command. Needs `set -e`, so that a failure leaves no record.
record() {
  local folder
  if folder=$(records); then rm -f "$folder/$1"; fi
  # In a subshell, because a part may set BINARY to its own build, which must not count as a replacement.
  ("${@:2}")
  # The work tree may have changed while the part ran.
  if [ -n "$folder" ] && [ "$folder" = "$(records)" ]; then
    mkdir -p "$folder"
    touch "$folder/$1"
  else
    echo "$1 passed, but not on one clean commit, so it is not recorded"
  fi
}

# show_passed PART...: fails unless all have passed.
show_passed() {
  local part status=0
  git log -1 --format='%h %s'
  for part; do
    if has_passed "$part"; then echo "passed  $part"; else echo "to do   $part" && status=1; fi
  done
  return "$status"
}
