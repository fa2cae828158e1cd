-- The application's requests to Borough. wrk.py passes the arguments, and reads the last line of the output.

local ffi = require("ffi")
ffi.cdef [[
  typedef struct { long seconds; long microseconds; } Time;
  int gettimeofday(Time *time, void *zone);
]]

local threads, time = {}, ffi.new("Time")

-- As the client libraries make it: the time in milliseconds, and 80 random bits.
local function idempotency_key()
  ffi.C.gettimeofday(time, nil)
  local ms, random = tonumber(time.seconds * 1000 + time.microseconds / 1000), math.random
  return ("borough-random-%012x%010x%010x"):format(ms, random(0, 2 ^ 40 - 1), random(0, 2 ^ 40 - 1))
end

function setup(thread)
  table.insert(threads, thread)
  thread:set("number", #threads)
end

local function check_pages(page)
  response = function(status, _, body)
    -- wrk counts these itself.
    if status >= 400 then return end
    local documents, at = -1, 0
    repeat
      documents, at = documents + 1, body:find('"text"', at + 1, true)
    until not at
    if documents ~= page then wrong = wrong + 1 end
  end
end

-- wrk asks for a connection's first delay as soon as it has connected. `connections` counts those of this thread.
local function hold_first_requests(connections, wait_ms)
  delay = function()
    connections = connections - 1
    return connections >= 0 and wait_ms or 0
  end
end

function init(args)
  local kind, token = args[1], args[2]
  local seed, users, length, wallets, authors, page, connections, wait_ms = unpack(args, 3)
  users, length, wallets, authors, page = 0 + users, 0 + length, 0 + wallets, 0 + authors, 0 + page
  math.randomseed(seed + number)
  sent, wrong = 0, 0
  if wait_ms ~= "0" then hold_first_requests(0 + connections, 0 + wait_ms) end

  local random = math.random
  local letters = {}
  for i = 1, 2 ^ 16 do letters[i] = string.char(random(97, 122)) end
  letters = table.concat(letters)
  local head = " HTTP/1.1\r\nHost: " .. wrk.host .. ":" .. wrk.port .. "\r\n"
  if token ~= "" then head = head .. "Authorization: Bearer " .. token .. "\r\n" end

  local function read(path) return "GET /v1/" .. path .. head .. "\r\n" end
  local function write(line, body)
    return line .. head .. "Idempotency-Key: " .. idempotency_key()
      .. "\r\nContent-Type: application/json\r\nContent-Length: " .. #body .. "\r\n\r\n" .. body
  end
  local function latest(collection)
    return read(collection .. "?author=" .. random(0, authors - 1) .. "&orderBy=created%20desc&pageSize=" .. page)
  end

  local kinds = {}
  function kinds.get() return read("users/" .. random(0, users - 1)) end
  function kinds.put()
    local start = random(#letters - length)
    return write("PUT /v1/users/" .. random(0, users - 1), '{"text":"' .. letters:sub(start + 1, start + length) .. '"}')
  end
  function kinds.mix() return (random(20) == 1 and kinds.put or kinds.get)() end
  kinds["sign-up"] = function()
    return write("POST /v1/accounts", ('{"email":"%09d%09d@example.com"}'):format(random(999999999), random(999999999)))
  end
  function kinds.transfer()
    local payer = random(0, wallets - 1)
    local payee = (payer + random(wallets - 1)) % wallets
    return write("POST /v1:transact", '{"ops":[{"collection":"wallets","id":"' .. payer
      .. '","add":{"balance":-1},"atLeast":{"balance":0}},{"collection":"wallets","id":"' .. payee
      .. '","add":{"balance":1}}]}')
  end
  function kinds.query() return latest("posts") end
  kinds["global-query"] = function() return latest("global-posts") end
  kinds["partition-query"] = function()
    return read("sorted-posts/" .. random(0, authors - 1) .. "?reverse=true&pageSize=" .. page)
  end

  local next_request = kinds[kind]
  request = function()
    sent = sent + 1
    return next_request()
  end
  -- The status tells whether the other requests worked, and wrk is faster if it need not hand over the replies.
  if kind:find("query") then check_pages(page) end
end

function done(summary, latency)
  local errors, all_sent, all_wrong = summary.errors, 0, 0
  for _, thread in ipairs(threads) do
    all_sent, all_wrong = all_sent + thread:get("sent"), all_wrong + thread:get("wrong")
  end
  local bad = errors.status + all_wrong
  local broken = errors.connect + errors.read + errors.write + errors.timeout
  print(('{"sent":%d,"succeeded":%d,"failed":%d,"microseconds":%d,"latencies_us":[%d,%d,%d]}'):format(
    all_sent, summary.requests - bad, bad + broken, summary.duration,
    latency:percentile(50), latency:percentile(99), latency.max))
end
