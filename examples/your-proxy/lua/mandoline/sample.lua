-- A fair sample of the requests since the last load report (reservoir sampling). Its memory is bounded at any rate of requests.

local Sample = {}
Sample.__index = Sample

-- A load report may have this many entries.
local SIZE = 4096

function Sample.new(now)
  return setmetatable({ since = now, requests = 0, slice_keys = {} }, Sample)
end

function Sample:add(slice_key)
  self.requests = self.requests + 1
  local place = self.requests <= SIZE and self.requests or math.random(self.requests)
  if place <= SIZE then
    self.slice_keys[place] = slice_key
  end
end

-- Returns the load of each slice key, scaled so that the total is the number of requests.
function Sample:loads()
  local loads, weight = {}, self.requests / #self.slice_keys
  for _, slice_key in ipairs(self.slice_keys) do
    loads[slice_key] = (loads[slice_key] or 0) + weight
  end
  return loads
end

return Sample
