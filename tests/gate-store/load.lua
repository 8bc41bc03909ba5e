-- One turn of a benchmark, as a script of wrk: `wrk -t1 .. -- PREFIX KEYS WRITE_EVERY SECONDS REQUESTS_MIN`.
--
-- wrk's own end would abandon the requests in flight, so the number of acknowledged writes would be unknown. This
-- script stops sending instead, waits for all responses, prints its result as JSON, and exits.
local ffi = require("ffi")
ffi.cdef([[
  typedef struct { long seconds, nanoseconds; } timespec;
  int clock_gettime(int clock, timespec *time);
]])
local CLOCK_MONOTONIC = 1

local keys, write_every, seconds, requests_min
local gets, posts, latencies = {}, {}, {}
local sent, received, writes, visits = 0, 0, 0, 0
local began, last_sent
local is_checked = false

local time = ffi.new("timespec")
local function now()
  ffi.C.clock_gettime(CLOCK_MONOTONIC, time)
  return tonumber(time.seconds) + tonumber(time.nanoseconds) / 1e9
end

local function is_over(at)
  return sent >= requests_min and at - began >= seconds
end

function init(arguments)
  keys, write_every = tonumber(arguments[2]), tonumber(arguments[3])
  seconds, requests_min = tonumber(arguments[4]), tonumber(arguments[5])
  for key = 0, keys - 1 do
    local path = "/" .. arguments[1] .. key
    gets[key], posts[key] = wrk.format("GET", path, {}), wrk.format("POST", path, {}, "")
  end
end

function request()
  -- wrk checks the first request, and does not send it.
  if not is_checked then
    is_checked = true
    return gets[0]
  end
  local at = now()
  began = began or at
  if is_over(at) then return "" end

  -- Each pass over the keys shifts the writes by one, so that all keys get some.
  local is_write = write_every > 0 and (sent + math.floor(sent / keys)) % write_every == 0
  local key = sent % keys
  sent, last_sent = sent + 1, at
  return is_write and posts[key] or gets[key]
end

function response(status, _, body)
  local at, count = now(), tonumber(body) or 0
  if (status ~= 200 and status ~= 201) or count < 1 then
    print("a response has the status " .. status .. " and the body: " .. body)
    os.exit(1)
  end
  received, visits = received + 1, visits + count
  if status == 201 then writes = writes + 1 end
  -- wrk does not tell which request a response belongs to, so only one that was alone in flight has a latency.
  if received == sent then latencies[#latencies + 1] = at - last_sent end
  if received < sent or not is_over(at) then return end

  table.sort(latencies)
  local result = '{"requests": %d, "writes": %d, "visits": %d, "seconds": %f, "latency_us": %f}'
  print(result:format(received, writes, visits, at - began, 1e6 * latencies[math.ceil(#latencies / 2)]))
  os.exit(0)
end
