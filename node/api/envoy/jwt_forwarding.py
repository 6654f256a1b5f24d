"""Lua code that makes Envoy forward a verified JWT as a Lictor sidecar does. Pure.

Envoy's own ``claim_to_headers`` reads every dot in a claim's name as a path separator and encodes lists in base64.
Its ``jwt_authn`` filter also cannot remove a cookie, or remove a JWT only after all providers have seen it.
"""

from collections.abc import Sequence

from node.api.envoy import jwt, lua
from raftstate.model.rows.jwt import SidecarJwtProvider

_FUNCTIONS = r"""
local escapes = {['"'] = '\\"', ["\\"] = "\\\\", ["\n"] = "\\n", ["\r"] = "\\r", ["\t"] = "\\t"}
local function json(value)
  if type(value) == "string" then
    return '"' .. value:gsub('[%c"\\]', function(c) return escapes[c] or ("\\u%04x"):format(c:byte()) end) .. '"'
  elseif type(value) == "number" then
    if value % 1 == 0 then return ("%.0f"):format(value) end
    local short = ("%.15g"):format(value)
    return tonumber(short) == value and short or ("%.17g"):format(value)
  elseif type(value) ~= "table" then
    return tostring(value)
  end
  local items = {}
  if value[1] ~= nil or next(value) == nil then
    for at, item in ipairs(value) do items[at] = json(item) end
    return "[" .. table.concat(items, ",") .. "]"
  end
  for name, item in pairs(value) do items[#items + 1] = json(tostring(name)) .. ":" .. json(item) end
  table.sort(items)
  return "{" .. table.concat(items, ",") .. "}"
end

local function as_text(value)
  if type(value) ~= "table" then return type(value) == "string" and value or json(value) end
  local items = {}
  for at, item in pairs(value) do
    if type(at) ~= "number" or type(item) == "table" then return json(value) end
    items[#items + 1] = as_text(item)
  end
  return table.concat(items, ",")
end

local function set_claim(headers, name, value, path)
  headers:remove(name)
  for _, step in ipairs(path) do
    if type(value) ~= "table" or value[step] == nil then return end
    value = value[step]
  end
  local text = as_text(value)
  if not text:find("%c") and text:find("%S") then headers:add(name, text:match("%S.*"):match(".*%S")) end
end

local function remove_cookie(headers, name)
  local kept = {}
  for at = 0, headers:getNumValues("cookie") - 1 do
    for part in headers:getAtIndex("cookie", at):gmatch("[^;%s][^;]*") do
      if part:match("^[^=%s]*") ~= name then kept[#kept + 1] = part end
    end
  end
  headers:remove("cookie")
  if #kept > 0 then headers:add("cookie", table.concat(kept, "; ")) end
end

local function remove_header(headers, name, prefix)
  if (headers:get(name) or ""):lower():find(prefix, 1, true) then headers:remove(name) end
end

local function remove_parameter(headers, name)
  local path, query = (headers:get(":path") or ""):match("^([^?]*)%?(.*)$")
  if not query then return end
  local kept = {}
  for part in (query .. "&"):gmatch("([^&]*)&") do
    if part:match("^[^=]*") ~= name then kept[#kept + 1] = part end
  end
  headers:replace(":path", #kept > 0 and path .. "?" .. table.concat(kept, "&") or path)
end

local function forward_tokens(handle, headers)
  local metadata = handle:streamInfo():dynamicMetadata():get(jwt_filter) or {}
  for _, provider in ipairs(providers) do
    if metadata[provider.header] ~= nil then
      for name, path in pairs(provider.claim_headers) do set_claim(headers, name, metadata[provider.claims], path) end
      for _, name in ipairs(provider.cookies) do remove_cookie(headers, name) end
      for _, header in ipairs(provider.headers) do remove_header(headers, header[1], header[2]) end
      for _, name in ipairs(provider.parameters) do remove_parameter(headers, name) end
    end
  end
end
"""


def removed_cookies(provider: SidecarJwtProvider) -> list[str]:
    """Return the names of the cookies that are removed once the provider has verified a JWT."""
    return [
        location.cookie.name
        for location in provider.locations
        if location.cookie is not None and not location.cookie.forward
    ]


def providers_with_deferred_removal(providers: Sequence[SidecarJwtProvider]) -> set[str]:
    """Return the providers whose JWT is not forwarded, but is left in its header or query by ``jwt_authn``."""
    shared = jwt.overlapping_providers({provider.name: provider.issuer for provider in providers})
    return {provider.name for provider in providers if provider.name in shared and not jwt.forwards(provider)}


def code(providers: Sequence[SidecarJwtProvider]) -> str:
    """Return the definition of ``forward_tokens(handle, headers)``, which must run after ``jwt_authn``."""
    late = providers_with_deferred_removal(providers)
    providers_table = lua.array(_provider(provider, removes=provider.name in late) for provider in providers)
    return f"local jwt_filter, providers = {lua.string(jwt.FILTER)}, {providers_table}{_FUNCTIONS}"


def _provider(provider: SidecarJwtProvider, *, removes: bool) -> str:
    locations = provider.locations if removes else ()
    headers = [(item.header.name, item.header.value_prefix) for item in locations if item.header is not None]
    paths = [
        (header.name.lower(), lua.array(map(lua.string, header.path))) for header in provider.forwarding.claim_headers
    ]
    fields = {
        "header": lua.string(jwt.header_key(provider.name)),
        "claims": lua.string(jwt.claims_key(provider.name)),
        "claim_headers": lua.table(paths),
        "cookies": lua.array(map(lua.string, removed_cookies(provider))),
        "headers": lua.array(lua.array(lua.string(text.lower()) for text in header) for header in headers),
        "parameters": lua.array(lua.string(item.query_param.name) for item in locations if item.query_param),
    }
    return lua.table(fields.items())
