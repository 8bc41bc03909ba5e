-- Uses each field and each function that scripts have. `tests.yaml` has the results.
function admit(request)
  if request.path == "/carts/answer" then
    answer(418, "no\n", { ["x-why"] = "tea" })
  elseif request.path == "/carts/moved" then
    redirect("https://a.example/", 308)
  elseif request.path == "/carts/old" then
    redirect("https://b.example/")
  end
  local headers = request.headers
  local seen = { request.method, request.path, request.query, request.host, request.client, request.route, request.job }
  headers["x-seen"] = table.concat(seen, " ")
  headers["x-lines"] = { "a", "b" }
  headers["x-forged"] = nil
  local lines = 0
  for name, value in pairs(headers) do
    lines = lines + (name == "x-lines" and #value or 0)
  end
  local missing, why = request:find("query:none")
  headers["x-found"] = request:find("cookie:shop") .. tostring(missing) .. type(why) .. lines
  headers["x-body"] = body() .. request:find("json(/id)")
  headers["x-count"] = count("visits", 3600, 2) + count("visits")
  headers["x-plan"] = lookup("plans", "acme")
  request.cache_key = request.path .. "?"
  headers["x-cache-key"] = request.cache_key
  pause(0.01)
  tag("seen")
  request.job = "next"
end

function key(request)
  return request.job, request:find("path:1")
end

function store(request, response)
  response.headers["x-stored"] = request.method .. response.status
end

function respond(request, response)
  response.headers["x-status"] = response.status
  response.headers.server = nil
  response.status = 201
end
