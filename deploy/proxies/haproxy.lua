-- Provides the converter `lua.owner` to haproxy.cfg, and gives the stand-in servers their addresses. Each thread runs
-- its own copy, so that requests need no lock.

local routes = require("routes")

local path = assert(os.getenv("SLOTKEEPER_PROXY_FILE"), "SLOTKEEPER_PROXY_FILE is not set")
local is_first_thread = core.thread == 1
local current

-- Chooses from the whole list, because neighbours in it are likely to leave together.
local function assign_stand_ins(workers)
  local servers = {}
  for name, server in pairs(core.backends.workers.servers) do
    local number = name:match("^stand%-in(%d+)$")
    if number then
      servers[tonumber(number)] = server
    end
  end
  local count = math.min(#servers, #workers)
  for number, server in ipairs(servers) do
    if number <= count then
      local worker = workers[number * #workers // count]
      server:set_addr(worker.ip, worker.port)
      server:set_ready()
    else
      server:set_maint()
    end
  end
end

local function refresh()
  local changed = routes.read_change(path, core.Warning)
  current = changed or current
  if changed and is_first_thread then
    assign_stand_ins(changed.workers)
  end
end

core.register_init(refresh)

core.register_task(function()
  while true do
    core.msleep(routes.POLL_MILLISECONDS)
    refresh()
  end
end)

-- Returns "at/IP/PORT", "unresolved", or "error: " and the reason.
core.register_converters("owner", function(key)
  local owner, reason = routes.find_owner(current, key)
  if not owner then
    return "error: " .. reason
  end
  return owner.ip and "at/" .. owner.ip .. "/" .. owner.port or "unresolved"
end)
