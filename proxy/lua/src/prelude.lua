-- Runs in each state before the script. Returns a function that makes a host function which may suspend the script.

local yield, pcall, error, type, tonumber = coroutine.yield, pcall, error, type, tonumber
local find, gsub, set, rawget, ipairs = string.find, string.gsub, setmetatable, rawget, ipairs
local check, spend, quick_length = check, spend, quick_length

-- Lua's own functions, from before `strings` replaced them.
local quick = ...

-- These reach files, processes, code from elsewhere, or the host.
for _, name in ipairs {
  "check", "collectgarbage", "coroutine", "dofile", "load", "loadfile", "print", "quick_length",
  "rawset", "require", "spend", "warn", "xpcall", "_G",
} do
  _ENV[name] = nil
end
string.dump = nil
getmetatable("").__metatable = false

-- A call that is over its limit ends, even if the script catches errors.
local function checked(...)
  check()
  return ...
end

function _ENV.pcall(...)
  return checked(pcall(...))
end

-- Returns the results of a call, or raises its error at the line of the script.
local function results(name, ok, first, ...)
  if ok then
    return first, ...
  end
  if type(first) ~= "string" or find(first, "^%S+:%d+: ") then
    error(first, 0)
  end
  error(gsub(first, "'%?'", "'" .. name .. "'"), 2)
end

-- Some functions run for long without any instruction. `price` says how many their work is worth.
local function priced(library, name, price)
  local call = library[name]
  library[name] = function(...)
    local many = price(...)
    if many > 100 then
      spend(many)
    end
    return results(name, pcall(call, ...))
  end
end

local function length(of)
  local kind = type(of)
  return (kind == "string" or kind == "table") and #of or 0
end

priced(string, "lower", length)
priced(string, "upper", length)
priced(string, "reverse", length)
priced(string, "rep", function(_, times) return tonumber(times) or 0 end)
priced(table, "concat", length)
priced(table, "sort", function(list) return length(list) * 16 end)
priced(table, "move", function(_, first, last) return (tonumber(last) or 0) - (tonumber(first) or 0) end)

-- Lua's own matcher is faster, and cannot take long if the text is short for the number of repetitions in the pattern.
local lengths, known = {}, 0
for name, quick in pairs(quick) do
  local counted = string[name]
  string[name] = function(text, pattern, ...)
    local max_length = lengths[pattern or 0]
    if not max_length then
      max_length = quick_length(pattern)
      if known == 1000 then
        lengths, known = {}, 0
      end
      lengths[pattern], known = max_length, known + 1
    end
    if type(text) == "string" and #text <= max_length then
      return quick(text, pattern, ...)
    end
    return counted(text, pattern, ...)
  end
end

-- Nothing limits a finaliser, and a length of 2^60 would keep the functions of `table` busy for years.
function setmetatable(object, meta)
  for _, name in ipairs {"__gc", "__len"} do
    if meta and rawget(meta, name) ~= nil then
      error("scripts cannot use the metamethod " .. name, 2)
    end
  end
  return set(object, meta)
end

-- The host answers with an error, or with nil and the results.
local function answered(fault, ...)
  if fault then
    error(fault, 2)
  end
  return ...
end

return function(name)
  return function(...)
    return answered(yield(name, ...))
  end
end
