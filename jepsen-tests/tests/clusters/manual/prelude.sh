# shellcheck shell=bash
# Runs before a page's examples, in a process group of its own.
set -uo pipefail

# Ends the group when the test closes our stdin or dies, so that no background job outlives it.
(read -r; kill -KILL 0) <&0 &
disown
exec </dev/null

# Addresses can come from variables, so they are checked again after expansion.
check_addresses() {
  local argument flag='' loopback='^((http://)?127\.0\.0\.1:[0-9]+(,|/.*|$))+$'
  for argument in --router "$BOROUGH_ROUTER" "$@"; do
    if [[ $argument == --*=* ]]; then flag=${argument%%=*} argument=${argument#*=}; fi
    if [[ $flag =~ ^--(router|join|nodes?|advertise|listen|admin-listen)$ || $argument =~ ^https?:// ]]; then
      if [[ ! $argument =~ $loopback || ($flag =~ ^--(join|node) && $argument == http*) ]]; then
        echo "not a loopback address: $argument" >&2
        return 125
      fi
    fi
    flag=$argument
  done
}

borough() { check_addresses "$@" && command borough "$@"; }

# The default protocol makes curl reject a URL without a scheme, which the check would miss.
curl() { check_addresses "$@" && command curl --proto '=http' --proto-default https "$@"; }
