"""Fixtures for all unit tests."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.trust.certs import TestCA


@pytest.fixture(scope="session")
def small_ca_bundle(tmp_path_factory: pytest.TempPathFactory) -> Path:
    bundle = tmp_path_factory.mktemp("system") / "ca.pem"
    bundle.write_text(TestCA("System CA").root_pem)
    return bundle


@pytest.fixture(scope="module", autouse=True)
def with_small_ca_bundle(small_ca_bundle: Path) -> Iterator[None]:
    """No unit test calls a public server, and each TLS context takes tenths of a second to parse the host's CAs."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SSL_CERT_FILE", str(small_ca_bundle))
        patch.setenv("SSL_CERT_DIR", "")
        yield
