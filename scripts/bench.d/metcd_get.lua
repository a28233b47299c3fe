local here = debug.getinfo(1, "S").source:match("@(.*/)")
dofile(here .. "common.lua")

local query = ""
function init(args) seed(args); query = args[1] or "" end
function request() return wrk.format("GET", "/k000000000000001" .. query) end
-- The key does not need to exist. Every response counts.
function response(status) end
