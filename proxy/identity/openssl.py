"""Settings of a TLS context for which Python has no API, made with OpenSSL's ``SSL_CTX_ctrl``."""

import ctypes
import functools
import ssl
import sys
from typing import Any


def control(context: ssl.SSLContext, command: int, size: int = 0, data: bytes | None = None) -> int:
    """Run a command and return its result; 0 if OpenSSL cannot be called directly, as in uv's builds of Python."""
    library = _library()
    if library is None:
        return 0
    # The address of OpenSSL's context directly follows the Python object header.
    address = ctypes.c_void_p.from_address(id(context) + object.__basicsize__).value
    result: int = library.SSL_CTX_ctrl(address, command, size, data)
    library.ERR_clear_error()  # otherwise this thread's next TLS call would report a failure of this one
    return result


@functools.cache
def _library() -> Any:
    """Return the OpenSSL library that Python's ssl module uses, or None."""
    if sys.implementation.name != "cpython" or sys.version_info >= (3, 16):
        return None  # the object layout is only known up to Python 3.15
    try:
        import _ssl

        library = ctypes.CDLL(_ssl.__file__)
        library.SSL_CTX_ctrl.argtypes = (ctypes.c_void_p, ctypes.c_int, ctypes.c_long, ctypes.c_char_p)
        library.SSL_CTX_ctrl.restype = ctypes.c_long
        library.ERR_clear_error.restype = None
    except AttributeError, ImportError, OSError:
        return None
    return library
