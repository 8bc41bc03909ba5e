-- 1,024 requests made beforehand, one after the other: each for another key. The arguments are the
-- end of the path, and the client: `keep-alive`, `close` or `browser`.
local requests, i, n = {}, 0, 1024

local function short(j, key, path, client)
  return wrk.format("GET", "/k/" .. key .. "/" .. path, {
    ["Host"] = "shop.example.com", ["User-Agent"] = "Mozilla/5.0 (X11; Linux x86_64)", ["Accept"] = "*/*",
    ["Accept-Encoding"] = path == "text" and "gzip, deflate" or nil,
    ["Connection"] = client == "close" and "close" or nil,
    ["Cookie"] = "shop_id=" .. j .. "; session=abcdef0123456789" })
end

-- The headers of Chrome's fetch(), with the key among other cookies. Each fifth request is a POST.
local function browser(j, key, path)
  local body = j % 5 == 0 and '{"note":"' .. string.rep("x", 100 + j) .. '"}' or nil
  return wrk.format(body and "POST" or "GET", "/shop/" .. path, {
    ["Host"] = "shop.example.com",
    ["Connection"] = "keep-alive",
    ["User-Agent"] = "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) "
      .. "Chrome/140.0.0.0 Safari/537.36",
    ["Accept"] = "application/json, text/plain, */*",
    ["Accept-Encoding"] = "gzip, deflate, br, zstd",
    ["Accept-Language"] = "en-US,en;q=0.9,de;q=0.8",
    ["Referer"] = "https://shop.example.com/products/" .. j,
    ["Origin"] = body and "https://shop.example.com",
    ["Content-Type"] = body and "application/json",
    ["sec-ch-ua"] = '"Chromium";v="140", "Not=A?Brand";v="24", "Google Chrome";v="140"',
    ["sec-ch-ua-mobile"] = "?0",
    ["sec-ch-ua-platform"] = '"Linux"',
    ["Sec-Fetch-Dest"] = "empty",
    ["Sec-Fetch-Mode"] = "cors",
    ["Sec-Fetch-Site"] = "same-origin",
    ["Cookie"] = "_ga=GA1.1.1234567890.1700000000; theme=dark; session=" .. key .. "; cart=" .. j,
  }, body)
end

init = function(args)
  math.randomseed(42)
  local make = args[2] == "browser" and browser or short
  for j = 1, n do
    local key = string.format("%08x%04x", math.random(0, 2^31 - 1), j)
    requests[j] = make(j, key, args[1], args[2])
  end
end
request = function() i = i % n + 1; return requests[i] end
done = function(s, l, r)
  local e = s.errors
  io.write(string.format("RESULT requests=%d failed=%d\n", s.requests, e.connect + e.read + e.write + e.status + e.timeout))
end
