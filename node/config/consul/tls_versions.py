"""Consul's ``tls_min_version``, cipher suites and curves, for the two listeners that accept TLS 1.2. Pure."""

from collections.abc import Iterator

from node.config.consul.parsed_config import ParsedConfig

_SETTINGS = {"https": "node.https_tls_min_version", "grpc": "node.grpc_tls_min_version"}
_PORTS = {"https": "ports.https", "grpc": "ports.grpc_tls"}
_TLS_1_3 = ("TLSv1_3", "tls13")
_OBSOLETE_VERSIONS = ("TLSv1_0", "TLSv1_1", "tls10", "tls11")
_LOWER_VERSIONS = ("TLS_AUTO", "TLSv1_2", "tls12", *_OBSOLETE_VERSIONS)
_ALGORITHMS = ("tls_cipher_suites", "tls_ecdh_curves")
_UNUSED = "the listeners require TLS 1.3, with OpenSSL's default cipher suites and curves"


def read_tls_versions(parsed: ParsedConfig) -> Iterator[tuple[str, str, str]]:
    """Yield the ``cluster.toml`` key, the Consul key and the value for each listener that requires TLS 1.3."""
    allow_tls_1_2 = set()
    for listener, setting in _SETTINGS.items():
        key = _key(parsed, listener, "tls_min_version")
        version = parsed.text(key, "TLS_AUTO")
        if version in _TLS_1_3:
            yield setting, key, "1.3"
            continue
        allow_tls_1_2.add(listener)
        if version not in _LOWER_VERSIONS:
            parsed.add_error(key, f"must be TLSv1_2 or TLSv1_3, not {version!r}")
        elif version in _OBSOLETE_VERSIONS and parsed.integer(_PORTS[listener]) > 0:
            parsed.ignore(key, f"{_PORTS[listener]} requires at least TLS 1.2")
    for name in _ALGORITHMS:
        _check_algorithms(parsed, name, allow_tls_1_2)


def _check_algorithms(parsed: ParsedConfig, name: str, allow_tls_1_2: set[str]) -> None:
    """Reject a list that applies to a listener with TLS 1.2. Of the listeners that share one, the open ones count."""
    for key in filter(None, dict.fromkeys(_key(parsed, listener, name) for listener in _PORTS)):
        listeners = [listener for listener in _PORTS if _key(parsed, listener, name) == key]
        open_listeners = [listener for listener in listeners if parsed.integer(_PORTS[listener]) > 0]
        weak = [listener for listener in open_listeners or listeners if listener in allow_tls_1_2]
        if not weak:
            parsed.notes.setdefault(_UNUSED, []).append(key)
            continue
        own_table = key.removesuffix(name) + "tls_min_version"
        versions = dict.fromkeys(_own_key(parsed, listener, "tls_min_version") or own_table for listener in weak)
        parsed.add_error(
            key, f'is not supported with TLS 1.2. Set {" and ".join(versions)} to "TLSv1_3", or remove it'
        )


def _own_key(parsed: ParsedConfig, table: str, name: str) -> str:
    key = f"tls.{table}.{name}"
    return key if parsed.text(key) else ""


def _key(parsed: ParsedConfig, listener: str, name: str) -> str:
    """Return the key that applies to a listener; empty if none does. An empty value does not hide the default."""
    return _own_key(parsed, listener, name) or _own_key(parsed, "defaults", name)
