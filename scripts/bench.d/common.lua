-- Shared by the load scripts: 16-byte keys, 256-byte values, and one line of results.
value = string.rep("v", 256)
key_space = 100000

-- Token for clusters with authentication.
local token = os.getenv("METCD_TOKEN")
if token then wrk.headers["Authorization"] = "Bearer " .. token end

function new_key()
   return string.format("k%015d", math.random(key_space))
end

-- Returns one of the keys that the fill script wrote.
function filled_key()
   return string.format("f%015d", math.random(key_space))
end

-- "10 100000": 10 of 100 requests are puts, and go to the first 100,000 keys that the fill script wrote.
local puts = 10
function mix(argument)
   local percent, keys = argument:match("^(%d+) (%d+)$")
   if percent then puts, key_space = tonumber(percent), tonumber(keys) end
end
function is_put() return math.random(100) <= puts end

-- Standard base64; wrk's Lua has none.
local alphabet = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"
function base64(text)
   local out = {}
   for i = 1, #text, 3 do
      local a, b, c = text:byte(i, i + 2)
      local n = a * 65536 + (b or 0) * 256 + (c or 0)
      for j = 0, 3 do
         local index = math.floor(n / 64 ^ (3 - j)) % 64 + 1
         out[#out + 1] = (i + j - 1 > #text) and "=" or alphabet:sub(index, index)
      end
   end
   return table.concat(out)
end

function seed(args)
   math.randomseed(os.time() * 1000 + (tonumber(args[2]) or 0))
end

function done(summary, latency, requests)
   local bad = summary.errors.connect + summary.errors.read + summary.errors.write + summary.errors.status + summary.errors.timeout
   io.write(string.format("RESULT %.1f %.3f %.3f %d\n", summary.requests / summary.duration * 1e6, latency:percentile(50) / 1000, latency:percentile(99) / 1000, bad))
end

-- Returns letters that do not compress.
function noise(length)
   local letters = {}
   for at = 1, length do letters[at] = string.char(math.random(65, 122)) end
   return table.concat(letters)
end
