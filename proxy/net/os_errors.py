"""Describes the errors of sockets and TLS."""

import os
import socket
import ssl


def reason_of(error: BaseException) -> str:
    """Return why a connection failed, as reported by the operating system."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"certificate verification failed: {error.verify_message}"
    if isinstance(error, ssl.SSLError | socket.gaierror):
        return error.strerror or str(error)
    if isinstance(error, OSError) and error.errno:
        return os.strerror(error.errno)
    return str(error) or type(error).__name__
