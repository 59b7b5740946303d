-- Reads the file of `slotkeeper topology watch --proxy-file`, and finds the owner of a key. This module runs on the
-- Lua 5.3 of HAProxy and on the LuaJIT of nginx.

local routes = { POLL_MILLISECONDS = 20 }

local SLOTS = 16384
local ADLER_MODULUS = 65521
local byte, find = string.byte, string.find
-- LuaJIT cannot parse the operator.
local xor = jit and require("bit").bxor or load("return function(a, b) return a ~ b end")()

-- The table of CRC16/XMODEM, split into bytes so that a checksum needs no shifts.
local CRC_HIGH, CRC_LOW = {}, {}
for index = 0, 255 do
  local crc = index * 256
  for _ = 1, 8 do
    crc = crc < 0x8000 and crc * 2 or xor(crc * 2, 0x11021)
  end
  CRC_HIGH[index], CRC_LOW[index] = math.floor(crc / 256), crc % 256
end

local function find_slot(key, has_hash_tags)
  local first, last = 1, #key
  local open = has_hash_tags and find(key, "{", 1, true)
  local close = open and find(key, "}", open, true)
  if close and close > open + 1 then
    first, last = open + 1, close - 1
  end
  local high, low = 0, 0
  for position = first, last do
    local index = xor(high, byte(key, position))
    high, low = xor(low, CRC_HIGH[index]), CRC_LOW[index]
  end
  return (high * 256 + low) % SLOTS
end

local function format_first_line(body)
  local low, high = 1, 0
  for position = 1, #body do
    low = (low + byte(body, position)) % ADLER_MODULUS
    high = (high + low) % ADLER_MODULUS
  end
  return string.format("slotkeeper-routes-1 %04x%04x", high, low)
end

-- Returns a table, or nil if the text is damaged. `workers` lists the workers that have an IP address.
local function parse(text)
  local first_line, body = text:match("^([^\n]*)\n(.*)$")
  if not body or first_line ~= format_first_line(body) then
    return nil
  end
  local parsed = { workers = {}, owners = {}, has_hash_tags = find(body, "\nhash_tag {}\n", 1, true) ~= nil }
  for port, ip, ranges in body:gmatch("\nworker %S+ (%d+) (%S+)([^\n]*)") do
    local worker = { port = tonumber(port) }
    if ip ~= "-" then
      worker.ip = ip
      worker.host = find(ip, ":", 1, true) and "[" .. ip .. "]" or ip
      worker.address = worker.host .. ":" .. port
      parsed.workers[#parsed.workers + 1] = worker
    end
    for first, last in ranges:gmatch("(%d+)-(%d+)") do
      for slot = tonumber(first), tonumber(last) do
        parsed.owners[slot + 1] = worker
      end
    end
  end
  return parsed
end

local function read(path)
  local file, problem = io.open(path, "rb")
  if not file then
    return nil, problem
  end
  local text, reason = file:read("*a")
  file:close()
  return text, reason and path .. ": " .. reason
end

local last_seen

-- Returns the table in the file if that has changed. Reports each problem once, through `warn`.
function routes.read_change(path, warn)
  local text, problem = read(path)
  if (text or problem) == last_seen then
    return nil
  end
  last_seen = text or problem
  local parsed = text and parse(text)
  if not parsed then
    problem = problem or path .. " is damaged, or is not from `slotkeeper topology watch --proxy-file`"
    warn("slotkeeper: cannot update the routes: " .. problem)
  end
  return parsed
end

-- Returns the owner of the key in the table `current`, or nil and the reason. An owner whose name is not resolved has
-- no address.
function routes.find_owner(current, key)
  if not current then
    return nil, "the proxy has not read a slot table yet"
  end
  local slot = find_slot(key, current.has_hash_tags)
  local owner = current.owners[slot + 1]
  if not owner then
    return nil, "slot " .. slot .. " has no owner"
  end
  return owner
end

return routes
