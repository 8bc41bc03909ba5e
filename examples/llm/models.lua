-- Sends each request to the servers of its model. A request without a known model goes to the route's job.

-- The job of each model.
local models = { ["chat-large"] = "chat", ["coder"] = "coder" }
-- The job of each LoRA adapter. All servers of that job must be able to load it.
local adapters = { ["chat-sql"] = "chat", ["chat-legal"] = "chat" }

local function list()
  local entries = {}
  for _, jobs in ipairs({ models, adapters }) do
    for name in pairs(jobs) do
      entries[#entries + 1] = '{"object":"model","id":"' .. name .. '"}'
    end
  end
  table.sort(entries)
  return '{"object":"list","data":[' .. table.concat(entries, ",") .. "]}"
end

function admit(request)
  if request.path == "/v1/models" then
    answer(200, list(), { ["content-type"] = "application/json" })
  end
  -- The header is for requests whose body names no model: uploads, and those for stored responses.
  local model = request.headers["x-model"] or request.method == "POST" and body("json(/model)") or ""
  request.job = models[model] or adapters[model] or request.job
  request.headers["x-adapter"] = adapters[model] and model or nil
end
