"""Ingress clients that present certificates from external CAs."""

import json
from pathlib import Path

import pytest

from proxy.identity.ingress_tls import IngressCertificates
from raftstate.model.proxy.sidecar import ClientValidation, ListenerTls
from tests.support.apps.threads import serving_http
from tests.support.gateways.ingress import Mirror, certificate_for, gateway, https, stored, to_all
from tests.support.sidecars.agentless import Mesh

SHOP, PARTNER, STRANGER = (
    certificate_for("shop.example"),
    certificate_for("partner.example"),
    certificate_for("x.example"),
)


@pytest.mark.external
async def test_client_certificates_must_come_from_the_listeners_cas(tmp_path: Path) -> None:
    shown = {}
    for name, certificate in (("partner", PARTNER), ("stranger", STRANGER)):
        (folder := tmp_path / name).mkdir()
        files = stored(certificate, folder)
        shown[name] = ("--cert", files.certificate, "--key", files.private_key)
    authorities = ClientValidation(ca_file=shown["partner"][1])
    header = {"Match": "exact", "Name": "X-Client-Cert-SAN", "Value": "DNS:partner.example"}
    only = {"Path": {"Match": "exact", "Value": "/only"}, "Headers": [header]}
    route = to_all("site", "/all")
    route["Rules"].append({"Matches": [only], "Services": [{"Name": "site"}]})
    with serving_http(Mirror) as port:
        async with Mesh() as mesh, gateway(mesh, secure=True) as edge:
            site = await mesh.member("site", "site-1", port=port)
            await site.allow("edge")

            async def serve(authorities: ClientValidation) -> None:
                listener = https(SHOP, client_validation=authorities)
                await edge.serve({("http-route", "site"): route}, {"site": site}, listener)

            await serve(authorities)
            for version in (["--http1.1"], ["--http2"], ["--tls-max", "1.2"]):
                forged = ("-H", "X-Client-Cert-Subject: CN=boss", "-H", "x_client_cert_san: DNS:boss")
                status, _, body = await edge.curl("/all", *version, *forged, *shown["partner"])
                told = {name: value for name, value in json.loads(body)["headers"].items() if "client" in name}
                assert status == 200
                assert told == {
                    "x-client-cert-subject": "CN=partner.example",
                    "x-client-cert-san": "DNS:partner.example",
                }
                assert (await edge.curl("/only", *version, *shown["partner"]))[0] == 200
                assert (await edge.curl("/all", *version))[0] == 0, "without a certificate"
                assert (await edge.curl("/all", *version, *shown["stranger"]))[0] == 0
            await serve(ClientValidation(ca_cert=PARTNER.certificate, allow_missing=True))
            status, _, body = await edge.curl("/all", *forged)
            assert (status, "boss" in body) == (200, False)
            assert (await edge.curl("/only"))[0] == 404
            assert (await edge.curl("/only", *shown["partner"]))[0] == 200
            assert (await edge.curl("/all", *shown["stranger"]))[0] == 0


@pytest.mark.parametrize("content", [None, "no certificate", "é"])
def test_no_client_is_served_if_the_cas_are_missing(tmp_path: Path, content: str | None) -> None:
    file = tmp_path / "ca.pem"
    if content is not None:
        file.write_text(content)
    held = IngressCertificates(ListenerTls((SHOP,), client_validation=ClientValidation(ca_file=str(file))), ())
    assert held.context is None
    (said,) = held.warnings(0)
    assert str(file) in said
    file.write_text(PARTNER.certificate)
    renewed = held.reload()
    assert renewed is not None
    assert renewed.context is not None
    file.write_text("half")
    assert renewed.reload() is None, "those that were read last count on"
