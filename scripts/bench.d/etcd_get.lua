local here = debug.getinfo(1, "S").source:match("@(.*/)")
dofile(here .. "common.lua")

local body = string.format('{"key":"%s"}', base64("k000000000000001"))
function request() return wrk.format("POST", "/v3/kv/range", nil, body) end
