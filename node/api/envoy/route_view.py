"""The filter that lets Envoy's routes match what the built-in proxy's do, but Envoy cannot derive. Pure.

Its code is a part of the routes that need it, so both change together, and no connection closes.
"""

from node.api.envoy import lua, stored_text
from node.api.envoy.stored_text import NAMESPACE, form_for, matching
from node.api.envoy.types import LUA_TYPE, EnvoyConfig, metadata_matcher
from proxy.matching.conditions import PARAMETERS_MAX
from raftstate.model.proxy.plan import QueryCondition

FILTER: EnvoyConfig = {"name": "route-view", "typed_config": {"@type": LUA_TYPE}}
_FUNCTIONS = r"""
function envoy_on_request(handle)
  local path, query = (handle:headers():get(":path") or ""):match("^([^?]*)%??(.*)")
  local parameters, aliases = {}, {}
  if select(2, query:gsub("&", "")) < parameters_max then
    for pair in query:gsub("%+", " "):gmatch("[^&]+") do
      local name, value = pair:match("^([^=]*)=?(.*)")
      name, value = decoded(name), decoded(value)
      if wanted.query[name] and not parameters[name] then
        parameters[name] = {text = text(value), narrow = narrow(value)}
      end
    end
  end
  for prefix in pairs(wanted.alias) do
    if path:sub(1, #prefix):lower() == prefix:lower() and path:find("^[^/]", #prefix + 1) then
      aliases[prefix] = text(prefix .. "/" .. path:sub(#prefix + 1))
    end
  end
  if next(parameters) then store(handle, "query", parameters) end
  if next(aliases) then store(handle, "alias", aliases) end
  if next(parameters) or next(aliases) then handle:clearRouteCache() end
end
"""


def parameter_matches(condition: QueryCondition) -> EnvoyConfig:
    """Return the matcher for the first value of a query parameter, decoded."""
    form = "text"
    value: EnvoyConfig = {"present_match": True}
    if condition.regex:
        form = form_for(condition.regex)
        value = {"string_match": matching(condition.regex)}
    elif condition.exact:
        value = {"string_match": {"exact": condition.exact}}
    return metadata_matcher(NAMESPACE, ["query", condition.name, form], value)


def alias_matches(prefix: str, regex: str) -> EnvoyConfig:
    """Return the matcher for a path with a slash inserted after its prefix: ``/api/-docs`` for ``/api-docs``."""
    return metadata_matcher(NAMESPACE, ["alias", prefix], {"string_match": matching(regex)})


def code_for(routes: list[EnvoyConfig]) -> EnvoyConfig:
    """Return the field of a route configuration that stores what its routes match; empty if they need nothing."""
    wanted: dict[str, set[str]] = {"query": set(), "alias": set()}
    for route in routes:
        for matcher in route["match"].get("dynamic_metadata", ()):
            kind, name, *_ = matcher["path"]
            wanted[kind["key"]].add(name["key"])
    if not any(wanted.values()):
        return {}
    tables = lua.table((kind, lua.set_of(names)) for kind, names in wanted.items())
    code = f"local wanted, parameters_max = {tables}, {PARAMETERS_MAX}{stored_text.LUA}{_FUNCTIONS}"
    return {"typed_per_filter_config": {FILTER["name"]: lua.route_config(code)}}
