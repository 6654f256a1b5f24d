"""Imports aiohttp without loading the system's CAs.

aiohttp loads them twice on import, for TLS contexts that Lictor never uses, since each client gets its own. Loading
them takes a tenth of the startup time of an agent or a sidecar, so both import this module first.
"""

from __future__ import annotations

import os

_CA_VARIABLES = ("SSL_CERT_FILE", "SSL_CERT_DIR")
_saved = {name: os.environ.get(name) for name in _CA_VARIABLES}
os.environ.update(dict.fromkeys(_CA_VARIABLES, os.devnull))
try:
    import aiohttp
finally:
    for _name, _value in _saved.items():
        if _value is None:
            del os.environ[_name]
        else:
            os.environ[_name] = _value

__all__ = ["aiohttp"]
