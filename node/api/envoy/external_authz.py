"""Envoy's filters for external authorization. They decide as `proxy.filters.external_authz` does. Pure.

If the authorization server is a mesh service with a ``service-router`` or ``service-splitter``, Envoy sends all
checks to one target. It chooses the default route, and the split with the largest weight.

Envoy responds with a 500 to an allowed request if the server has set an invalid header, or a query value that Envoy
rejects, such as one with ``@``.
"""

from collections.abc import Iterable

from node.api.envoy import lua, plan
from node.api.envoy.settings import seconds
from node.api.envoy.snapshot import Snapshot
from node.api.envoy.types import UPSTREAM, EnvoyConfig, extension
from node.api.envoy.withdrawn_endpoints import cluster_name
from proxy.matching.method_override import OVERRIDE_HEADERS
from raftstate.model.proxy.external_authz import CALLER_HEADER, ExternalAuthz
from raftstate.model.proxy.normalization import RequestNormalization
from raftstate.model.proxy.plan import Plan, RouterNode, SplitterNode
from raftstate.model.proxy.sidecar import SidecarSelf

GUARD = "ext-authz-guard"
OWN_REPLY: EnvoyConfig = {"filter": {"response_flag_filter": {"flags": ["UAEX"]}}}
"""The local reply mapper that leaves the server's denial unchanged."""
_CALLER = {"key": CALLER_HEADER, "value": "%DOWNSTREAM_PEER_URI_SAN%"}
_GUARD = r"""
local function decoded(text)
  return (text:gsub("%%(%x%x)", function(hex) return string.char(tonumber(hex, 16)) end))
end

function envoy_on_request(handle)
  local headers = handle:headers()
  local path = (headers:get(":path") or ""):match("^[^?]*")
  local ambiguous = (decoded(decoded(path)) .. "/"):find("[/\\]%.%.[/\\;]")
  local forged = {}
  for name in pairs(headers) do
    local folded = name:gsub("[_.]", "-")
    ambiguous = ambiguous or override_headers[folded]
    if identity_headers[folded] then table.insert(forged, name) end
  end
  for _, name in ipairs(forged) do headers:remove(name) end
  if ambiguous then
    handle:respond({[":status"] = "400"}, "this route accepts no method-override header and no '..' segment")
  end
end
"""


def filters(snapshot: Snapshot) -> list[EnvoyConfig]:
    """Return the HTTP filters that follow intentions; none without external authorization."""
    servers = snapshot.self.external_authz
    if not servers:
        return []
    return [_guard(servers), *(_filter(item, _cluster_of(item, snapshot)) for item in servers)]


def path_settings(sidecar: SidecarSelf) -> EnvoyConfig:
    """Return the connection manager's fields that keep the server and the app from reading a path differently."""
    settings = sidecar.normalization or RequestNormalization()
    if not sidecar.external_authz or settings.disabled:
        return {}
    return {
        "normalize_path": True,
        "merge_slashes": True,
        "path_with_escaped_slashes_action": settings.escaped_slashes or "REJECT_REQUEST",
    }


def _guard(servers: Iterable[ExternalAuthz]) -> EnvoyConfig:
    """Return the filter that rejects ambiguous requests, and removes the headers that only a server may set."""
    overrides = lua.set_of(name.decode() for name in OVERRIDE_HEADERS)
    identity = lua.set_of({name for item in servers for name in item.identity_headers})
    code = f"local override_headers = {overrides}\nlocal identity_headers = {identity}\n{_GUARD}"
    return {"name": GUARD, "typed_config": lua.filter_config(code)}


def _cluster_of(settings: ExternalAuthz, snapshot: Snapshot) -> str:
    """Return the name of the server's cluster. While there is no such cluster, checks fail."""
    upstream = next((item for item in snapshot.upstreams if item.name == settings.upstream), None)
    if upstream is None:
        return UPSTREAM + settings.upstream
    if upstream.plan is None:
        return cluster_name(upstream)
    return plan.node_cluster(cluster_name(upstream), _main_resolver(upstream.plan))


def _main_resolver(chain: Plan) -> str:
    """Return the resolver of the default route and the largest split, because the filter takes only one cluster."""
    name = chain.start
    if isinstance(router := chain.nodes.get(name), RouterNode):
        name = router.routes[-1].next_node
    if isinstance(splitter := chain.nodes.get(name), SplitterNode):
        name = max(splitter.splits, key=lambda split: split.weight).next_node
    return name


def _filter(settings: ExternalAuthz, cluster: str) -> EnvoyConfig:
    server = _grpc_service(settings, cluster) if settings.grpc else _http_service(settings, cluster)
    return extension(
        "envoy.filters.http.ext_authz",
        "envoy.extensions.filters.http.ext_authz.v3.ExtAuthz",
        transport_api_version="V3",
        status_on_error={"code": settings.status_on_error},
        validate_mutations=True,
        **server,
    )


def _grpc_service(settings: ExternalAuthz, cluster: str) -> EnvoyConfig:
    service = {
        "envoy_grpc": {"cluster_name": cluster, "authority": settings.authority},
        "timeout": seconds(settings.timeout_s),
        "initial_metadata": _added_headers(settings),
    }
    return {"grpc_service": service}


def _http_service(settings: ExternalAuthz, cluster: str) -> EnvoyConfig:
    lists = {
        "allowed_upstream_headers": settings.upstream_headers,
        "allowed_upstream_headers_to_append": settings.appended_headers,
        "allowed_client_headers": settings.denial_headers,
        "allowed_client_headers_on_success": settings.success_headers,
    }
    service = {
        "server_uri": {"uri": "http://localhost", "cluster": cluster, "timeout": seconds(settings.timeout_s)},
        "path_prefix": settings.path_prefix,
        "authorization_request": {"headers_to_add": [*_added_headers(settings), _CALLER]},
        "authorization_response": {name: _matchers(patterns) for name, patterns in lists.items() if patterns},
    }
    return {"http_service": service, "allowed_headers": _matchers(settings.request_headers)}


def _added_headers(settings: ExternalAuthz) -> list[EnvoyConfig]:
    return [{"key": name, "value": value.replace("%", "%%")} for name, value in settings.added_headers]


def _matchers(patterns: Iterable[str]) -> EnvoyConfig:
    return {"patterns": [{"safe_regex": {"regex": f"(?i){pattern}"}} for pattern in patterns]}
