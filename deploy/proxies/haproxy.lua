-- Gives each worker a server of the backend `workers`, and provides the converter `lua.owner` to haproxy.cfg.

local routes = require("routes")

local path = assert(os.getenv("SLOTKEEPER_PROXY_FILE"), "SLOTKEEPER_PROXY_FILE is not set")
local current
-- The name of the server for each worker's address.
local names = {}

-- Returns an iterator over the servers that can take another worker. A server with a request in flight cannot, because
-- its connection to the former worker would be used again.
local function list_free_servers(servers, is_taken)
  local number = 0
  return function()
    while true do
      number = number + 1
      local name = "worker" .. number
      local server = servers[name]
      if not server or (not is_taken[name] and server:get_stats().scur == 0) then
        return server and name
      end
    end
  end
end

local function refresh()
  local changed = routes.read_change(path, core.Warning)
  if not changed then
    return
  end
  local servers, is_taken, new_names = core.backends.workers.servers, {}, {}
  for _, name in pairs(names) do
    is_taken[name] = true
  end
  local next_free_server = list_free_servers(servers, is_taken)
  for _, worker in ipairs(changed.workers) do
    local name = names[worker.address] or new_names[worker.address]
    if not name then
      name = next_free_server()
      if name then
        servers[name]:set_addr(worker.ip, worker.port)
        servers[name]:set_ready()
      else
        core.Warning("slotkeeper: no server is free for " .. worker.address .. "; enlarge the server-template")
      end
    end
    new_names[worker.address] = name
  end
  -- HAProxy can interrupt this task with requests, so the table changes only while both sets of servers are ready.
  local old_names = names
  names, current = new_names, changed
  for address, name in pairs(old_names) do
    if not names[address] then
      servers[name]:set_maint()
    end
  end
end

core.register_init(refresh)

core.register_task(function()
  while true do
    core.msleep(math.floor(routes.POLL_SECONDS * 1000))
    refresh()
  end
end)

-- Returns the name of the owner's server, "any" if it has none, or "error: " and the reason.
core.register_converters("owner", function(key)
  local owner, reason = routes.find_owner(current, key)
  if not owner then
    return "error: " .. reason
  end
  return names[owner.address] or "any"
end)
