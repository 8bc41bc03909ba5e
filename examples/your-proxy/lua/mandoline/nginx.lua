-- The clerk in nginx. Each worker has its own watch, and reports its own load.

local balancer = require("ngx.balancer")
local bit = require("bit")
local ffi = require("ffi")
local Clerk = require("mandoline.clerk")

ffi.cdef("uint64_t XXH3_64bits(const void *data, size_t length);")
local xxhash = ffi.load("libxxhash.so.0")

local runtime = { now = ngx.now, sleep = ngx.sleep, exiting = ngx.worker.exiting }

function runtime.socket(timeout)
  local socket = ngx.socket.tcp()
  socket:settimeout(timeout * 1000)
  return socket
end

-- Each step has a timer of its own, since nginx frees a timer's memory only when the timer ends.
function runtime.loop(step)
  local function run(premature)
    if not premature then
      local pause = step()
      if not ngx.worker.exiting() then
        assert(ngx.timer.at(pause, run))
      end
    end
  end
  assert(ngx.timer.at(0, run))
end

-- By default nginx logs nothing below this level.
function runtime.warn(text)
  ngx.log(ngx.ERR, text)
end

local mandoline = {}
local clerk

-- For init_worker_by_lua. The options are those of Clerk.start.
function mandoline.start(options)
  clerk = Clerk.start(runtime, options)
end

-- For access_by_lua: finds the owner of the key, or answers 503.
function mandoline.route(key)
  local ip, port = clerk:route(bit.tohex(xxhash.XXH3_64bits(key, #key)))
  if not ip then
    ngx.status = ngx.HTTP_SERVICE_UNAVAILABLE
    ngx.say("no owner is known for this key: try again")
    return ngx.exit(ngx.HTTP_OK)
  end
  ngx.ctx.owner_ip, ngx.ctx.owner_port = ip, port
end

-- For balancer_by_lua: sends the request to the owner that `route` found.
function mandoline.balance()
  assert(balancer.set_current_peer(ngx.ctx.owner_ip, ngx.ctx.owner_port))
end

return mandoline
