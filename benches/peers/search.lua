-- Posts one body, with a random number in place of `@`. search.py passes the arguments, and reads the last line.

local threads = {}

function setup(thread)
  table.insert(threads, thread)
end

function init(args)
  local seed, path, body, numbers, marker, markers = unpack(args)
  math.randomseed(0 + seed)
  wrong = 0
  request = function()
    local number = math.random(0, numbers - 1)
    return wrk.format("POST", (path:gsub("@", number)), { ["Content-Type"] = "application/json" }, (body:gsub("@", number)))
  end
  response = function(status, _, reply)
    local found, at = -1, 0
    repeat
      found, at = found + 1, reply:find(marker, at + 1, true)
    until not at
    if status ~= 200 or found ~= 0 + markers then wrong = wrong + 1 end
  end
end

function done(summary)
  local errors = summary.errors
  local failed = errors.connect + errors.read + errors.write + errors.timeout
  for _, thread in ipairs(threads) do failed = failed + thread:get("wrong") end
  print(("%d %d %d"):format(summary.requests, failed, summary.duration))
end
