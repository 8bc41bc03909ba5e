-- Tests the sample of a load report beyond its size, a rate that the test's clients cannot reach. HAProxy runs this file.

local sample = require("mandoline.sample").new(0)
math.randomseed(1)
-- The hot key comes last, so a sample of only the first requests would miss it.
for number = 1, 100000 do
  sample:add(number > 70000 and "hot" or tostring(number))
end

local loads, entries, total = sample:loads(), 0, 0
for _, load in pairs(loads) do
  entries, total = entries + 1, total + load
end
assert(entries <= 4096, "too many entries: " .. entries)
assert(math.abs(total - 100000) < 1, "wrong total: " .. total)
assert(math.abs(loads.hot - 30000) < 3000, "the hot key lost its share: " .. loads.hot)
print(("100000 requests in %d entries; the hot key has %.0f of 30000"):format(entries, loads.hot))
