"""Makes Envoy remove claim headers that a caller is not trusted to send, as a Lictor sidecar does. Pure.

This requires Lua: Envoy's header filters cannot both depend on the caller's identity and treat ``_`` as ``-``. The
``jwt_authn`` filter removes its own providers' payload headers from every request. A gateway's claim headers are
therefore saved before that filter and restored after it, unless they are set from a JWT.

The first Lua filter also removes alternative spellings of the headers that intentions match on, such as ``x.role``
for ``x-role``, because PHP treats them as the same header. It then saves the headers from which a verified JWT is
removed, because permissions match those as they were sent.
"""

from node.api.envoy import jwt_forwarding, lua, rbac, types
from node.api.envoy.snapshot import Snapshot
from node.api.envoy.types import EnvoyConfig
from raftstate.model.rows.jwt import token_headers
from raftstate.model.values.header_names import folded_name

_REMOVE = """
local protected, gateways, matched, matched_folded = %s, %s, %s, %s
function envoy_on_request(handle)
  local tls = handle:streamInfo():downstreamSslConnection()
  local uri = tls and tls:uriSanPeerCertificate()[1] or ""
  local allowed = gateways[(uri:match("/svc/([^/]+)$") or ""):lower()] or {}
  local headers, forged, saved = handle:headers(), {}, {}
  for name, value in pairs(headers) do
    local folded = name:gsub("[_.]", "-")
    if protected[folded] then
      if allowed[folded] then saved[name] = value else forged[name] = true end
    elseif matched_folded[folded] and not matched[name] and not name:find("_", 1, true) then
      forged[name] = true
    end
  end
  for name in pairs(forged) do headers:remove(name) end
  for name, value in pairs(saved) do handle:streamInfo():dynamicMetadata():set("lictor.claims", name, value) end
end
"""
"""A plaintext filter chain contains this text, so changing it closes that chain's connections."""
_SAVE_TOKENS = r"""
local remove_forged = envoy_on_request
local function escaped(byte) return ("%%%02X"):format(byte:byte()) end

function envoy_on_request(handle)
  remove_forged(handle)
  local sent = {}
  for name, value in pairs(handle:headers()) do
    local folded = name:gsub("[_.]", "-")
    if with_token[folded] then
      sent[folded] = sent[folded] or {}
      table.insert(sent[folded], (value:gsub("[%%\128-\255]", escaped)))
    end
  end
  for name, values in pairs(sent) do handle:streamInfo():dynamicMetadata():set("lictor.sent", name, values) end
end
"""
"""`node.api.envoy.request_view` reads them. They are percent-encoded, because metadata must be valid UTF-8."""
_RESTORE = """
function envoy_on_request(handle)
  local headers = handle:headers()
  for name, value in pairs(handle:streamInfo():dynamicMetadata():get("lictor.claims") or {}) do
    if headers:get(name) == nil then headers:add(name, value) end
  end
  forward_tokens(handle, headers)
end
"""


def locally_verified_headers(snapshot: Snapshot) -> set[str]:
    """Return the claim headers of the providers that the service's intentions require."""
    return {name for provider in snapshot.jwt_providers for name in provider.forwarding.header_names}


def protected(snapshot: Snapshot) -> set[str]:
    """Return the claim headers of all providers that protect the service."""
    return locally_verified_headers(snapshot).union(
        snapshot.trust.claim_headers if snapshot.trust is not None else ()
    )


def removes_headers(snapshot: Snapshot) -> bool:
    """Whether the Lua filter that removes forged headers is needed. It runs before ``jwt_authn`` and RBAC."""
    return bool(protected(snapshot) or rbac.matched_headers(snapshot))


def edits_after_verification(snapshot: Snapshot) -> bool:
    """Whether the Lua filter after ``jwt_authn`` is needed, to restore claim headers or to strip JWTs."""
    return bool(
        locally_verified_headers(snapshot) or jwt_forwarding.providers_with_deferred_removal(snapshot.jwt_providers)
    ) or any(map(jwt_forwarding.removed_cookies, snapshot.jwt_providers))


def for_plaintext(snapshot: Snapshot) -> list[EnvoyConfig]:
    """Return the filter that removes all claim headers from a caller without an identity, if there are any."""
    if not (names := protected(snapshot)):
        return []
    code = _REMOVE % (lua.set_of(names), "{}", "{}", "{}")
    return [{"name": types.REMOVE_CLAIMS, "typed_config": lua.filter_config(code)}]


def filters(snapshot: Snapshot) -> dict[str, EnvoyConfig]:
    """Return the configurations of the Lua filters that are needed, by name."""
    configs: dict[str, EnvoyConfig] = {}
    if removes_headers(snapshot):
        names = protected(snapshot)
        matched = rbac.matched_headers(snapshot)
        gateways = snapshot.trust.gateways if snapshot.trust is not None else ()
        allowed = [
            (gateway.name.lower(), lua.set_of(trusted))
            for gateway in gateways
            if (trusted := names & set(gateway.claim_headers))
        ]
        tables = (
            lua.set_of(names),
            lua.table(allowed),
            lua.set_of(matched),
            lua.set_of(set(map(folded_name, matched))),
        )
        code = _REMOVE % tables
        with_token = {name for item in snapshot.jwt_providers for name in token_headers(item.locations)}
        if matched and with_token:  # all of them, because RBAC may still have the previous permissions
            code += f"local with_token = {lua.set_of(with_token)}{_SAVE_TOKENS}"
        configs[types.REMOVE_CLAIMS] = lua.filter_config(code)
    if edits_after_verification(snapshot):
        configs[types.RESTORE_CLAIMS] = lua.filter_config(jwt_forwarding.code(snapshot.jwt_providers) + _RESTORE)
    return configs
