"""TLS contexts: the order of their cipher suites."""

import ssl

import pytest

from proxy.identity import contexts


class Context:
    """A context whose suites come from OpenSSL's configuration."""

    def __init__(self, *suites: str) -> None:
        self.suites = list(suites)

    def get_ciphers(self) -> list[dict[str, str]]:
        older = {"name": "ECDHE-RSA-AES128-GCM-SHA256", "protocol": "TLSv1.2"}
        return [*({"name": name, "protocol": "TLSv1.3"} for name in self.suites), older]

    def set_ciphersuites(self, suites: str) -> None:
        self.suites = suites.split(":")


@pytest.mark.parametrize(
    ("allowed", "asked"),
    [
        (
            ("TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256", "TLS_AES_128_GCM_SHA256"),
            ["TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"],
        ),
        (("TLS_AES_256_GCM_SHA384",), ["TLS_AES_256_GCM_SHA384"]),
    ],
    ids=["all", "one that the host's configuration leaves"],
)
def test_aes_128_comes_first_where_it_is_allowed(allowed: tuple[str, ...], asked: list[str]) -> None:
    context = Context(*allowed)
    contexts._prefer_aes_128(context)
    assert context.suites == asked


def test_a_real_context_keeps_its_suites() -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    before = {cipher["name"] for cipher in context.get_ciphers()}
    contexts._prefer_aes_128(context)
    assert {cipher["name"] for cipher in context.get_ciphers()} == before
