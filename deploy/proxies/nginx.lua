-- Chooses the worker for each attempt of a request, for nginx.conf.

local balancer = require("ngx.balancer")
local routes = require("routes")

local proxy = {}

local ATTEMPTS_MAX = 8
-- With this result of a balancer, nginx responds with 502.
local NGX_BUSY = -3
local IS_IDEMPOTENT = { GET = true, HEAD = true, OPTIONS = true, PUT = true, DELETE = true }
local current
local turn = 0

local function warn(text)
  ngx.log(ngx.ERR, text)
end

local function refuse(status, reason)
  ngx.status = status
  ngx.header.content_type = "text/plain"
  ngx.say("error: ", reason)
  return ngx.exit(status)
end

function proxy.follow(path)
  local function refresh()
    current = routes.read_change(path, warn) or current
  end
  refresh()
  assert(ngx.timer.every(routes.POLL_MILLISECONDS / 1000, refresh))
end

-- Decodes a part of a path. `ngx.unescape_uri` alone would turn a plus sign into a space.
function proxy.decode(text)
  return text and ngx.unescape_uri((text:gsub("%+", "%%2B")))
end

function proxy.route(key)
  if not key or key == "" then
    return refuse(400, "the request has no key")
  end
  local owner, reason = routes.find_owner(current, key)
  if not owner then
    return refuse(503, reason)
  end
  ngx.ctx.slotkeeper_owner = owner
end

-- Every worker forwards, so any other one can stand in for an owner that has left. They take turns.
local function choose_stand_in(tried)
  local workers = current.workers
  for _ = 1, #workers do
    turn = turn % #workers + 1
    if not tried[workers[turn].address] then
      return workers[turn]
    end
  end
end

-- nginx itself would repeat every method but POST, LOCK and PATCH.
local function may_repeat()
  return IS_IDEMPOTENT[ngx.req.get_method()] or not ngx.var.upstream_bytes_sent:find("[1-9]")
end

function proxy.balance()
  local context = ngx.ctx
  local tried, worker = context.slotkeeper_tried, context.slotkeeper_owner
  if not tried then
    tried = {}
    context.slotkeeper_tried = tried
    balancer.set_more_tries(ATTEMPTS_MAX - 1)
  elseif not may_repeat() then
    return ngx.exit(NGX_BUSY)
  end
  if not worker.address or tried[worker.address] then
    worker = choose_stand_in(tried)
  end
  if not worker then
    return ngx.exit(NGX_BUSY)
  end
  tried[worker.address] = true
  assert(balancer.set_current_peer(worker.host, worker.port))
end

return proxy
