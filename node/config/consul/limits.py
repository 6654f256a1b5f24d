"""Translates Consul's request rates and ``raft_multiplier``."""

from collections.abc import Iterator

from node.config.consul.parsed_config import ParsedConfig
from node.config.settings import RAFT_MULTIPLIER_MAX

_MODE = "limits.request_limits.mode"
_SERVER_RATES = ("limits.request_limits.read_rate", "limits.request_limits.write_rate")
_RPC_RATE = "limits.rpc_rate"
_BURST = "limits.rpc_max_burst"
_MULTIPLIER = "performance.raft_multiplier"


def read_limits(parsed: ParsedConfig, *, is_server: bool) -> Iterator[tuple[str, str, object]]:
    """Yield each key of ``cluster.toml`` with Consul's key and the value. Defaults are omitted."""
    for key in _SERVER_RATES:
        if parsed.values.get(key, -1) >= 0:
            yield "request_limits." + key.rpartition(".")[2], key, parsed.values[key]
    if parsed.values.get(_RPC_RATE, 0) > 0:  # as in Consul, 0 means no limit
        yield "request_limits.rpc_rate", _RPC_RATE, parsed.values[_RPC_RATE]
    if parsed.integer(_BURST) > 0:
        yield "request_limits.rpc_max_burst", _BURST, parsed.integer(_BURST)

    mode = parsed.text(_MODE, "disabled").lower()
    if mode not in ("disabled", "permissive", "enforcing"):
        parsed.warnings.append(f"{_MODE} has no effect: it must be disabled, permissive or enforcing, not {mode!r}")
    elif mode != "disabled" and not is_server:
        parsed.warnings.append("limits.request_limits has no effect on a client agent: use limits.rpc_rate")
    elif mode != "disabled":
        yield "request_limits.mode", _MODE, mode
    elif not parsed.is_set(_MODE) and any(parsed.values.get(key, -1) >= 0 for key in _SERVER_RATES):
        parsed.warnings.append("limits.request_limits has no effect until its mode is permissive or enforcing")

    multiplier = min(max(parsed.integer(_MULTIPLIER), 1), RAFT_MULTIPLIER_MAX)
    if parsed.integer(_MULTIPLIER) not in (0, multiplier):
        parsed.warnings.append(f"{_MULTIPLIER} is out of range, so {multiplier} is used")
    if multiplier > 1:
        yield "raft.multiplier", _MULTIPLIER, multiplier
