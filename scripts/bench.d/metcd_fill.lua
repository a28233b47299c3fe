local here = debug.getinfo(1, "S").source:match("@(.*/)")
dofile(here .. "common.lua")

local n = 0
-- wrk generates one request for validation and does not send it.
function init(args) n = (tonumber(args[1]) or 0) - 2 end
function request()
   n = n + 1
   return wrk.format("PUT", string.format("/f%015d", math.max(n, 1)), nil, value)
end
