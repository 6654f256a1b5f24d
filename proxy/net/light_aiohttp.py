"""Imports aiohttp without the data and libraries that Lictor never uses. Whatever needs aiohttp imports this
first.

- aiohttp loads the system's CAs twice on import, for default TLS contexts, but each client gets its own. Loading them
  takes a tenth of the startup time of an agent or a sidecar.
- The extension of frozenlist links to libstdc++, which takes 1 MiB. aiohttp uses it only for lists of callbacks.
- ``aiohttp.web`` reads the system's table of media types, but Lictor sets every content type itself.
"""

import mimetypes
import os

_VARIABLES = {"SSL_CERT_FILE": os.devnull, "SSL_CERT_DIR": os.devnull, "FROZENLIST_NO_EXTENSIONS": "1"}
_saved = {name: os.environ.get(name) for name in _VARIABLES}
mimetypes.knownfiles.clear()
os.environ.update(_VARIABLES)
try:
    import aiohttp
finally:
    for _name, _value in _saved.items():
        if _value is None:
            del os.environ[_name]
        else:
            os.environ[_name] = _value

__all__ = ["aiohttp"]
