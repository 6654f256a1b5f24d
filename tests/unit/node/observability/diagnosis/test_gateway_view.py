"""The state of an ACME order, as the web UI shows it."""

import pytest

from node.observability.diagnosis.gateway_view import GatewayViews
from raftstate.entries.certificate_status import certificate_statuses
from raftstate.model.rows.acme import AcmeCertificate


@pytest.mark.parametrize(("retry_at", "state"), [("", "Waiting"), ("2026-01-01T01:00:00Z", "OrderFailed")])
def test_an_order_that_waits_for_dns_has_not_failed(retry_at: str, state: str) -> None:
    tls = {"Certificates": [{"Kind": "acme-certificate", "Name": "shop"}]}
    entries = {
        ("acme-certificate", "shop"): {"Hosts": ["shop.example"]},
        ("api-gateway", "edge"): {"Listeners": [{"Name": "web", "Port": 443, "Protocol": "http", "TLS": tls}]},
    }
    orders = list(certificate_statuses(entries, [AcmeCertificate("shop", problem="no DNS", retry_at=retry_at)], 0))
    (certificate,) = GatewayViews(entries, acme=orders).view("api-gateway", "edge").certificates
    assert certificate.acme == state
