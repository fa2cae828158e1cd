#!/usr/bin/env bash
# Prints Redis keys as NDJSON for `borough import COLLECTION - --expires expires`.
# Needs Redis and redis-cli 6.2 or later. A password goes in REDISCLI_AUTH.
set -euo pipefail
export LC_ALL=C

if [ $# -lt 1 ] || [[ $1 == -* ]]; then
  echo "usage: $0 HOST[:PORT]|URL [PATTERN [REDIS-CLI-OPTION...]]" >&2
  exit 2
fi
url=$1
[[ $url == *://* ]] || url=redis://$url
pattern=${2:-*}

# Reads one SCAN page. The reply is the next cursor, then a line for each key: JSON, or a message starting with "!".
script=$(
  cat <<'LUA'
local function array(items)
  return #items == 0 and '[]' or cjson.encode(items)
end
local function object(flat, encode)
  local members = {}
  for i = 1, #flat, 2 do
    members[#members + 1] = cjson.encode(flat[i]) .. ':' .. encode(flat[i + 1])
  end
  return '{' .. table.concat(members, ',') .. '}'
end
local function score(text)
  return text:find('inf') and cjson.encode(text) or text
end
local readers = {
  string = function(key) return cjson.encode(redis.call('GET', key)) end,
  hash = function(key) return object(redis.call('HGETALL', key), cjson.encode) end,
  list = function(key) return array(redis.call('LRANGE', key, 0, -1)) end,
  zset = function(key) return object(redis.call('ZRANGE', key, 0, -1, 'WITHSCORES'), score) end,
  set = function(key)
    local members = redis.call('SMEMBERS', key)
    table.sort(members)
    return array(members)
  end,
}
local function expires(key)
  local left = redis.call('PTTL', key)
  if left == -1 then return 'null' end
  local at = redis.pcall('PEXPIRETIME', key)
  if type(at) ~= 'number' then -- before Redis 7
    local now = redis.call('TIME')
    at = now[1] * 1000 + math.floor(now[2] / 1000) + left
  end
  return string.format('%.0f', at)
end

local page = redis.call('SCAN', ARGV[1], 'MATCH', ARGV[2], 'COUNT', 500)
local lines = { page[1] }
for _, key in ipairs(page[2]) do
  local kind = redis.call('TYPE', key).ok
  if readers[kind] then
    lines[#lines + 1] = '{"id":' .. cjson.encode(key) .. ',"type":"' .. kind .. '","value":' .. readers[kind](key)
      .. ',"expires":' .. expires(key) .. '}'
  elseif kind ~= 'none' then
    lines[#lines + 1] = '!skipped ' .. cjson.encode(key) .. ': the type ' .. kind .. ' is not supported'
  end
end
return lines
LUA
)

cursor=0
status=0
while :; do
  page=$(redis-cli -e --raw -u "$url" "${@:3}" EVAL "$script" 0 "$cursor" "$pattern")
  cursor=$(head -n 1 <<<"$page")
  if ! [[ $cursor =~ ^[0-9]+$ ]]; then
    echo "unexpected reply from Redis: $cursor" >&2
    exit 1
  fi
  sed -n '/^{/p' <<<"$page"
  skipped=$(sed -n 's/^!//p' <<<"$page")
  if [ -n "$skipped" ]; then
    echo "$skipped" >&2
    status=1
  fi
  [ "$cursor" != 0 ] || exit "$status"
done
