-- The clerk in HAProxy. Load this file with `lua-load`: then all threads share one watch.
--
-- The action `lua.mandoline-route` reads txn.slice_key. If a task serves that key, it sets txn.owner_ip and txn.owner_port.

local luasocket = require("socket")
local Clerk = require("mandoline.clerk")

-- A socket that has nothing to do is tried again after so many seconds.
local POLL = 0.01

local function without_brackets(ip)
  return ip:match("[^%[%]]+")
end

local runtime = { warn = core.Warning }

function runtime.now()
  local now = core.now()
  return now.sec + now.usec / 1e6
end

function runtime.sleep(seconds)
  core.msleep(math.ceil(seconds * 1000))
end

function runtime.loop(step)
  core.register_task(function()
    while true do
      runtime.sleep(step())
    end
  end)
end

function runtime.exiting()
  return core.get_info().Stopping == 1
end

-- In HAProxy 2.6, `core.tcp` stops reading when its buffer of 16 KiB was full, and an assignment is larger.
-- So this is a LuaSocket that never blocks.
function runtime.socket(timeout)
  local tcp, socket = assert(luasocket.tcp()), {}
  tcp:settimeout(0)

  -- Repeats a call of LuaSocket while it would block. Each attempt gets the progress of the one before.
  local function finish(attempt, progress)
    local deadline = runtime.now() + timeout
    while true do
      local result, problem, further = attempt(progress)
      if problem ~= "timeout" then
        return result, problem
      elseif further ~= progress then
        progress, deadline = further, runtime.now() + timeout
      elseif runtime.now() > deadline then
        return nil, problem
      end
      runtime.sleep(POLL)
    end
  end

  -- The first `send` waits for the connection.
  function socket.connect(_, ip, port)
    local connected, problem = tcp:connect(without_brackets(ip), port)
    return connected or problem == "timeout", problem
  end

  function socket.send(_, data)
    return finish(function(sent) return tcp:send(data, sent + 1) end, 0)
  end

  function socket.receive(_, pattern)
    return finish(function(received) return tcp:receive(pattern, received) end, "")
  end

  function socket.close()
    tcp:close()
  end

  return socket
end

local clerk = Clerk.start(runtime, {
  job = assert(os.getenv("MANDOLINE_JOB"), "set MANDOLINE_JOB before lua-load"),
  sources = assert(os.getenv("MANDOLINE_SOURCES"), "set MANDOLINE_SOURCES before lua-load"),
  token = os.getenv("MANDOLINE_TOKEN"),
})

core.register_action("mandoline-route", { "http-req" }, function(txn)
  local ip, port = clerk:route(txn:get_var("txn.slice_key"))
  if ip then
    txn:set_var("txn.owner_ip", without_brackets(ip))
    txn:set_var("txn.owner_port", port)
  end
end)
