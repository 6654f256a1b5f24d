"""Finds the CAs that the host trusts, also for a bundled OpenSSL, which does not know the distribution's paths."""

import os
import ssl
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from proxy.net.memory_file import memory_file
from raftstate.model.values import pem

BUNDLES = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Ubuntu, Arch
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",  # RHEL, Fedora, Amazon Linux
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",  # SUSE
    "/etc/ssl/cert.pem",
)
DIRECTORIES = ("/etc/ssl/certs", "/etc/pki/tls/certs")


def trust_system_cas(context: ssl.SSLContext) -> None:
    """Add the host's CAs to a context.

    ``SSL_CERT_FILE`` replaces its bundle, and ``SSL_CERT_DIR`` its directories. As in Go, every file in those
    directories counts. OpenSSL itself finds only the files that are named after a hash.
    """
    context.load_default_certs()
    defaults = ssl.get_default_verify_paths()
    bundle: str | None = defaults.cafile
    if not bundle and defaults.openssl_cafile_env not in os.environ:
        bundle = _trust_distributions_bundle(context)
    named = os.environ.get(defaults.openssl_capath_env)
    directories = DIRECTORIES if named is None else named.split(os.pathsep)
    trusted = _certificates_in(bundle) if bundle else set()
    for file in _files_in(directories):
        added = _certificates_in(file) - trusted  # most files repeat the bundle, and parsing them is slow
        trusted |= added
        for certificate in added:
            _trust(context, certificate)


def _trust_distributions_bundle(context: ssl.SSLContext) -> str | None:
    """Return the bundle's path; None if it is missing or damaged."""
    for bundle in filter(os.path.isfile, BUNDLES):
        with suppress(OSError):
            context.load_verify_locations(cafile=bundle)
            return bundle
    return None


def _files_in(directories: Iterable[str]) -> Iterator[str]:
    """Yield each regular file once, however many symlinks point to it."""
    seen = set()
    for directory in directories:
        with suppress(OSError):
            for entry in list(os.scandir(directory)):
                with suppress(OSError):
                    status = entry.stat()
                    if entry.is_file() and (status.st_dev, status.st_ino) not in seen:
                        seen.add((status.st_dev, status.st_ino))
                        yield entry.path


def _certificates_in(file: str) -> set[pem.Block]:
    try:
        return {block for block in pem.blocks(Path(file).read_bytes()) if block.is_certificate}
    except OSError:
        return set()


def _trust(context: ssl.SSLContext, certificate: pem.Block) -> None:
    """A damaged certificate adds no CA, and does not affect the others."""
    with suppress(OSError), memory_file(certificate.text.encode()) as path:  # `cadata` skips a TRUSTED CERTIFICATE
        context.load_verify_locations(path)
