-- Follows the assignment of one job, finds the owners of slice keys, and reports their load. nginx and HAProxy share this file.
--
-- A `runtime` gives the functions in which the two differ:
--   socket(timeout)  returns a TCP socket with connect, send, receive and close
--   now(), sleep(t)  the clock; all times are in seconds
--   loop(step)       calls `step` again and again in the background; `step` returns the pause before its next call
--   exiting()        returns true if the process waits for its background work to end
--   warn(text)       writes to the log

local json = require("cjson")
local Assignment = require("mandoline.assignment")
local Sample = require("mandoline.sample")

-- A source sends a comment after at most 4 s of silence, so two are missing after this time.
local TIMEOUT = 10
local MIN_BACKOFF, MAX_BACKOFF = 0.1, 5
local REPORT_EVERY = 1
-- After a start or a reload, requests wait this long for the first assignment.
local STARTUP_WAIT = 2

local Clerk = {}
Clerk.__index = Clerk

-- Returns the IP address and the port of IP:PORT or [IP]:PORT, or nil. Neither proxy resolves names for Lua by default.
local function split(address)
  local ip, port = address:match("^(%d+%.%d+%.%d+%.%d+):(%d+)$")
  if not ip then
    ip, port = address:match("^(%[[%x:.]+%]):(%d+)$")
  end
  return ip, tonumber(port)
end

local function random_hex(bytes)
  local file = assert(io.open("/dev/urandom", "rb"))
  local random = file:read(bytes)
  file:close()
  return (random:gsub(".", function(byte) return ("%02x"):format(byte:byte()) end))
end

-- Like `assert`, but the message has no file and line.
local function check(result, problem)
  return result or error(problem, 0)
end

local function read_line(socket)
  return (check(socket:receive("*l")))
end

-- Returns the name and the data of the next server-sent event. A comment is an event without a name.
local function read_event(socket)
  local name, data = nil, {}
  while true do
    local line = read_line(socket)
    if line == "" then
      return name, table.concat(data, "\n")
    end
    local field, value = line:match("^(%a+): ?(.*)$")
    if field == "event" then
      name = value
    elseif field == "data" then
      data[#data + 1] = value
    end
  end
end

-- Starts a clerk. Options: `job`, `sources` (IP:PORT,.. in order of preference), and `token` if the sources need one.
function Clerk.start(runtime, options)
  local sources = {}
  for source in options.sources:gmatch("[^,%s]+") do
    check(split(source), "mandoline: the source " .. source .. " is not IP:PORT")
    sources[#sources + 1] = source
  end
  check(sources[1], "mandoline: give at least one source")

  local self = setmetatable({
    runtime = runtime,
    job = options.job,
    token = options.token,
    sources = sources,
    caller = "lua-" .. random_hex(8),
    started = runtime.now(),
    assignment = Assignment.EMPTY,
    sample = Sample.new(runtime.now()),
    warnings = {},
  }, Clerk)
  math.randomseed(tonumber(random_hex(4), 16))

  local watcher, reporter = { source = 1, backoff = MIN_BACKOFF }, { source = 1 }
  runtime.loop(function() return self:watch(watcher) end)
  runtime.loop(function() return self:report(reporter) end)
  return self
end

-- Counts a request. Returns the IP address (IPv6 in brackets) and the port of a task that serves the slice key, or nil.
function Clerk:route(slice_key)
  while self.assignment == Assignment.EMPTY and self.runtime.now() < self.started + STARTUP_WAIT do
    self.runtime.sleep(0.01)
  end
  self.sample:add(slice_key)
  local address = self.assignment:owner(slice_key)
  if not address then
    return nil
  end
  local ip, port = split(address)
  if not ip then
    self:warn("the task at " .. address .. " cannot be reached", "register it with an IP address")
  end
  return ip, port
end

-- Follows one source until its stream breaks. Returns the pause before the next source is asked.
function Clerk:watch(watcher)
  local known = watcher.known and "?known=" .. watcher.known or ""
  self:call(watcher, "watch", function(socket, source)
    self:request(socket, source, "GET", "watch" .. known, "")
    while not self.runtime.exiting() do
      local name, data = read_event(socket)
      check(name ~= "gone", "the job was deleted")
      if name == "full" or name == "delta" then
        -- If this event raises an error, the next watch asks for everything.
        watcher.known = nil
        self:accept(name, json.decode(data))
        watcher.known, watcher.backoff = self.assignment.generation, MIN_BACKOFF
      end
    end
  end)
  local pause = watcher.backoff * (1 + math.random()) / 2
  if watcher.source == 1 then
    watcher.backoff = math.min(watcher.backoff * 2, MAX_BACKOFF)
  end
  return pause
end

function Clerk:accept(name, event)
  if self.assignment:is_older_than(event.generation) then
    self.assignment = (name == "full" and Assignment.EMPTY or self.assignment):apply(event)
    self.warnings = {}
  end
end

-- Reports the requests since the last call. A report that fails is dropped: the others of its round tell enough.
function Clerk:report(reporter)
  local sample, now = self.sample, self.runtime.now()
  self.sample = Sample.new(now)
  if sample.requests > 0 then
    local seconds = math.min(math.max(now - sample.since, 0.01), 3600)
    local body = json.encode({ caller = self.caller, seconds = seconds, slice_keys = sample:loads() })
    self:call(reporter, "load report", function(socket, source)
      self:request(socket, source, "POST", "load", body)
    end)
  end
  return REPORT_EVERY
end

-- Runs `exchange` with a socket and the user's current source. If that fails, the user turns to the next source.
function Clerk:call(user, purpose, exchange)
  local socket, source = self.runtime.socket(TIMEOUT), self.sources[user.source]
  local ok, problem = pcall(exchange, socket, source)
  socket:close()
  if not ok then
    self:warn(("the %s of job %s at %s failed"):format(purpose, self.job, source), tostring(problem))
    user.source = user.source % #self.sources + 1
  end
end

-- Sends a request and reads the head of its response. With HTTP/1.0, the body then comes without chunks.
function Clerk:request(socket, source, method, path, body)
  check(socket:connect(split(source)))
  check(socket:send(table.concat({
    ("%s /api/v1/jobs/%s/%s HTTP/1.0\r\n"):format(method, self.job, path),
    "host: " .. source .. "\r\n",
    self.token and "authorization: Bearer " .. self.token .. "\r\n" or "",
    "content-type: application/json\r\n",
    "content-length: " .. #body .. "\r\n\r\n",
    body,
  })))
  local status = read_line(socket)
  repeat until read_line(socket) == ""
  if not status:match("^HTTP/%S+ 2") then
    error(status .. " " .. (socket:receive("*a") or ""), 0)
  end
end

-- Logs a problem, unless it was logged since the last new assignment.
function Clerk:warn(subject, cause)
  if self.warnings[subject] ~= cause then
    self.warnings[subject] = cause
    self.runtime.warn("mandoline: " .. subject .. ": " .. cause)
  end
end

return Clerk
