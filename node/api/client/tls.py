"""TLS connections to an agent. Commands import this module only for an HTTPS address, because `ssl` loads slowly."""

import os
import ssl

from node.api.client.errors import NoAgent
from node.api.client.tls_settings import TlsSettings
from node.errors import PkiError
from node.security.tls.pem_files import read_key_pair, trust_file
from proxy.net.tls_client import context_without_cas, tls_client_context
from raftstate.model.values.input_warnings import warn
from raftstate.user_errors import UsageError


def client_context(tls: TlsSettings) -> ssl.SSLContext:
    """Return the TLS context for a connection. Raises :class:`UsageError` if a file cannot be used."""
    if bool(tls.cert_file) != bool(tls.key_file):
        cert = f"{tls.flag_prefix}client-cert"
        key = f"{tls.flag_prefix}client-key"
        raise UsageError(f"{cert} and {key} must be used together: {key if tls.cert_file else cert} is missing")
    try:
        context = context_without_cas() if tls.ca_file or tls.ca_path else tls_client_context()
        if tls.ca_file:
            trust_file(context, tls.ca_file)
        if tls.ca_path:
            _trust_directory(tls, context)
        if tls.cert_file:
            read_key_pair(tls.cert_file, tls.key_file).load_into(context)
    except PkiError as error:
        raise UsageError(str(error)) from None
    if not tls.verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


def _trust_directory(tls: TlsSettings, context: ssl.SSLContext) -> None:
    """Trust the certificates in all files of ``ca_path``. Raises PkiError if that leaves no CA."""
    try:
        files = sorted(entry.path for entry in os.scandir(tls.ca_path) if entry.is_file())
        problems = [] if files else [f"{tls.ca_path} has no files"]
    except OSError as error:
        files = []
        problems = [f"{tls.ca_path} cannot be read: {error.strerror}"]
    for file in files:
        try:
            trust_file(context, file)
        except PkiError as error:
            problems.append(str(error))
    if len(problems) >= len(files) and tls.verify and not tls.ca_file:
        raise PkiError(problems[0])
    for problem in problems:
        warn(f"-ca-path: {problem}")


def handshake_error(error: Exception, address: str, tls: TlsSettings) -> NoAgent | None:
    """Explain an error that occurred while connecting, if it concerns TLS."""
    if not isinstance(error, ssl.SSLError):
        return None
    return certificate_error(error, address, tls) or NoAgent(
        f"TLS handshake with the agent at {address} failed: {error.reason or error}. Is this its HTTPS port?"
    )


def certificate_error(error: Exception, address: str, tls: TlsSettings) -> NoAgent | None:
    """Explain an error if it means that one side has rejected the other's certificate."""
    prefix = tls.flag_prefix
    if isinstance(error, ssl.SSLCertVerificationError):
        return NoAgent(
            f"cannot verify the certificate of the agent at {address}: {error.verify_message.rstrip('.')}. "
            f"Set the CA with {prefix}ca-file, or the expected name with {prefix}tls-server-name"
        )
    if _is_certificate_alert(error):
        return NoAgent(
            f"the agent at {address} requires a client certificate from a CA that it trusts: pass one with "
            f"{prefix}client-cert and {prefix}client-key"
        )
    return None


def _is_certificate_alert(error: Exception) -> bool:
    """Whether the server has rejected this client's certificate, or the lack of one."""
    reason = str(getattr(error, "reason", "")) if isinstance(error, ssl.SSLError) else ""
    return "_ALERT_" in reason and ("CERTIFICATE" in reason or reason.endswith("UNKNOWN_CA"))
