-- Requests for wrk. The arguments are the sizes of the response and the upload, a cookie, and the keys.
local requests, sent = {}, 0

function init(arguments)
  local size, upload, cookie = arguments[1], tonumber(arguments[2]), arguments[3]
  local body = upload > 0 and string.rep("u", upload) or nil
  -- Each prepared request has a copy of the body, so uploads use few keys.
  for index = 4, body and 11 or #arguments do
    local headers = { Accept = "*/*", ["User-Agent"] = "timings/1.0", Cookie = cookie ~= "" and cookie or nil }
    table.insert(requests, wrk.format(body and "POST" or "GET", "/" .. arguments[index] .. "/" .. size, headers, body))
  end
end

function request()
  sent = sent + 1
  return requests[sent % #requests + 1]
end

function done(summary)
  local errors = summary.errors
  print(summary.requests, summary.bytes, errors.connect + errors.read + errors.write + errors.status + errors.timeout)
end
