-- An assignment: which tasks serve which slice keys (docs/internals/protocol.md, sections 6 and 7).
--
-- Slice keys stay texts of sixteen hex digits. These sort like the numbers, and LuaJIT and Lua 5.3 share no 64-bit type.
-- Slices leave no gap, so a slice needs only its first key. An assignment never changes: an event makes a new one.

local Assignment = {}
Assignment.__index = Assignment

-- The assignment before the first event: no task serves any key.
Assignment.EMPTY = setmetatable({ tasks = {}, slices = { { first = "0000000000000000", replicas = {} } } }, Assignment)

-- Returns the slice key after this one, or nil after the last.
local function successor(key)
  local head, digit, tail = key:match("^(.*)([^f])(f*)$")
  return head and ("%s%x%s"):format(head, tonumber(digit, 16) + 1, ("0"):rep(#tail))
end

-- Returns the slices after a change. Each changed slice replaces everything in its range, and cuts the slices at its edges.
local function overlay(old, changed)
  local new, index, from = {}, 1, old[1].first

  -- Copies the old slices from the key `from` up to the key `stop`, or to the end.
  local function keep(stop)
    while from and from ~= stop do
      while old[index + 1] and old[index + 1].first <= from do
        index = index + 1
      end
      new[#new + 1] = { first = from, replicas = old[index].replicas }
      from = old[index + 1] and old[index + 1].first
      if stop and (not from or from > stop) then
        from = stop
      end
    end
  end

  for _, slice in ipairs(changed) do
    local first, last = slice.slice:match("^(%x+)%.%.(%x+)$")
    assert(first and #first == 16 and #last == 16, "a slice is not FIRST..LAST")
    assert(from and from <= first and first <= last, "the slices are not in order")
    keep(first)
    new[#new + 1] = { first = first, replicas = slice.replicas }
    from = successor(last)
  end
  keep(nil)
  return new
end

-- Returns a text that sorts like the generation. Its two numbers have up to 20 digits.
local function sortable(generation)
  local incarnation, number = generation:match("^(%d+)%.(%d+)$")
  return ("0"):rep(20 - #incarnation) .. incarnation .. ("0"):rep(20 - #number) .. number
end

function Assignment:is_older_than(generation)
  return not self.generation or sortable(self.generation) < sortable(generation)
end

-- Returns the assignment after a delta; apply a full event to EMPTY. Raises an error if the event does not fit.
function Assignment:apply(event)
  assert(event.from == self.generation, "a delta starts at another generation")

  local tasks = {}
  for session, address in pairs(self.tasks) do
    tasks[session] = address
  end
  for _, task in ipairs(event.tasks) do
    tasks[task.session] = task.address
  end
  for _, session in ipairs(event.gone or {}) do
    tasks[session] = nil
  end

  local slices = overlay(self.slices, event.slices)
  for _, slice in ipairs(slices) do
    for _, replica in ipairs(slice.replicas) do
      assert(tasks[replica.session], "a slice names an unknown task")
    end
  end
  return setmetatable({ generation = event.generation, tasks = tasks, slices = slices }, Assignment)
end

-- Returns HOST:PORT of a random replica of the slice key, or nil if no task serves the key.
function Assignment:owner(slice_key)
  local low, high = 1, #self.slices
  while low < high do
    local middle = math.ceil((low + high) / 2)
    if self.slices[middle].first <= slice_key then
      low = middle
    else
      high = middle - 1
    end
  end
  local replicas = self.slices[low].replicas
  return replicas[1] and self.tasks[replicas[math.random(#replicas)].session]
end

return Assignment
