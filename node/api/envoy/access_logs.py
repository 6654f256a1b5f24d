"""Envoy access logs, as configured by ``AccessLogs`` in ``proxy-defaults``. Pure."""

import json
from collections.abc import Mapping
from typing import Any

from node.api.envoy.types import EnvoyConfig, typed
from raftstate.model.proxy.sidecar import SidecarSelf

SETTING = "access_logs"
"""The key under which ``AccessLogs`` is stored in a sidecar's ``config``."""
_DEFAULT_FORMAT = {
    "start_time": "%START_TIME%",
    "route_name": "%ROUTE_NAME%",
    "method": "%REQ(:METHOD)%",
    "path": "%PATH(NQ:ORIG_OR_PATH)%",
    "protocol": "%PROTOCOL%",
    "response_code": "%RESPONSE_CODE%",
    "response_flags": "%RESPONSE_FLAGS%",
    "response_code_details": "%RESPONSE_CODE_DETAILS%",
    "connection_termination_details": "%CONNECTION_TERMINATION_DETAILS%",
    "bytes_received": "%BYTES_RECEIVED%",
    "bytes_sent": "%BYTES_SENT%",
    "duration": "%DURATION%",
    "user_agent": "%REQ(USER-AGENT)%",
    "request_id": "%REQ(X-REQUEST-ID)%",
    "authority": "%REQ(:AUTHORITY)%",
    "upstream_host": "%UPSTREAM_HOST%",
    "upstream_cluster": "%UPSTREAM_CLUSTER%",
    "upstream_local_address": "%UPSTREAM_LOCAL_ADDRESS%",
    "downstream_local_address": "%DOWNSTREAM_LOCAL_ADDRESS%",
    "downstream_remote_address": "%DOWNSTREAM_REMOTE_ADDRESS%",
    "requested_server_name": "%REQUESTED_SERVER_NAME%",
    "upstream_transport_failure_reason": "%UPSTREAM_TRANSPORT_FAILURE_REASON%",
}
"""Consul's default format. The query string is omitted from the path, because it may contain secrets."""
_TCP_FORMAT = {**_DEFAULT_FORMAT, "downstream_transport_failure_reason": "%DOWNSTREAM_TRANSPORT_FAILURE_REASON%"}
_LOGGER_TYPES = {
    "file": "envoy.extensions.access_loggers.file.v3.FileAccessLog",
    "stderr": "envoy.extensions.access_loggers.stream.v3.StderrAccessLog",
}
_NO_FILTER_CHAIN = {"response_flag_filter": {"flags": ["NR"]}}
_STDOUT = "envoy.extensions.access_loggers.stream.v3.StdoutAccessLog"


def http_access_log(sidecar: SidecarSelf) -> list[EnvoyConfig]:
    """Return the access log of an HTTP connection manager: one line per request."""
    return _access_log(sidecar, {})


def tcp_access_log(sidecar: SidecarSelf) -> list[EnvoyConfig]:
    """Return the access log of a TCP proxy: one line per closed connection."""
    return _access_log(sidecar, {"filter": {"log_type_filter": {"types": ["TcpConnectionEnd"]}}})


def with_handshake_failures(log: EnvoyConfig) -> EnvoyConfig:
    """Add the reason for a failed handshake to a TCP proxy's log, if it has the default format.

    Envoy connects to the app before the handshake ends, so a denied caller's line would look like any other.
    """
    config = log.get("typed_config", {})
    if config.get("log_format") != {"json_format": _DEFAULT_FORMAT}:
        return log
    return {**log, "typed_config": {**config, "log_format": {"json_format": _TCP_FORMAT}}}


def listener_access_log(sidecar: SidecarSelf) -> list[EnvoyConfig]:
    """Return the access log of a listener: one line per connection that matches no filter chain."""
    if _settings(sidecar).get("DisableListenerLogs"):
        return []
    return _access_log(sidecar, {"filter": _NO_FILTER_CHAIN})


def is_listener_log(log: EnvoyConfig) -> bool:
    """Whether a log is from :func:`listener_access_log`."""
    return log.get("filter") is _NO_FILTER_CHAIN


def _settings(sidecar: SidecarSelf) -> Mapping[str, Any]:
    settings = sidecar.config.get(SETTING)
    return settings if isinstance(settings, Mapping) and settings.get("Enabled") else {}


def _access_log(sidecar: SidecarSelf, extra: EnvoyConfig) -> list[EnvoyConfig]:
    settings = _settings(sidecar)
    if not settings:
        return []
    kind = str(settings.get("Type") or "")
    if text := settings.get("TextFormat"):
        log_format: EnvoyConfig = {"text_format_source": {"inline_string": f"{text}".rstrip("\n") + "\n"}}
    else:
        json_format = settings.get("JSONFormat")
        log_format = {"json_format": json.loads(json_format) if json_format else _DEFAULT_FORMAT}
    config = typed(_LOGGER_TYPES.get(kind, _STDOUT), log_format=log_format)
    if kind == "file":
        config["path"] = str(settings.get("Path") or "")
    return [{"name": "access", "typed_config": config, **extra}]
