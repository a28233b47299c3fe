local here = debug.getinfo(1, "S").source:match("@(.*/)")
dofile(here .. "common.lua")

function request() return wrk.format("GET", "/k000000000000001") end
-- The key does not need to exist. Every response counts.
function response(status) end
