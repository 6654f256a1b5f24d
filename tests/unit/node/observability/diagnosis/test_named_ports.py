"""What ``status`` and ``why`` say about named ports, and about instances that are dialed directly."""

from typing import Any

import pytest

from node.observability.diagnosis.instances import InstanceStatus
from node.observability.diagnosis.path import Path, Verdict
from raftstate.model.proxy.sidecar import ProbeResult
from raftstate.model.proxy.traffic import PeerCause
from raftstate.model.rows.intention import Intention
from tests.support.diagnosis.evidence import diagnose
from tests.support.diagnosis.findings import API, WEB, explain
from tests.ui import meshes


def naming(port: str) -> dict[str, dict[str, Any]]:
    """Return the evidence for each way to name a port of ``api``."""
    backends = [{"Name": "api", "Port": port}]
    sidecar = meshes.sidecar("web") | {"Dependencies": {"Upstreams": [{"Name": "a", "Service": "api", "Port": port}]}}
    return {
        "the intention web => api": {"intentions": [Intention("web", "api", action="deny", ports=(port,))]},
        "service-defaults api": {"entries": {("service-defaults", "api"): {"Ports": [{"Name": port}]}}},
        "http-route r": {"entries": {("http-route", "r"): {"Rules": [{"Services": backends}]}}},
        "tcp-route r": {"entries": {("tcp-route", "r"): {"Services": backends}}},
        "ingress-gateway g": {
            "entries": {
                ("ingress-gateway", "g"): {"Listeners": [{"Port": 1, "Protocol": "tcp", "Services": backends}]}
            }
        },
        "an upstream of web": {"traffic": meshes.traffic([], [sidecar])},
    }


def unknown_ports(declared: dict[str, set[str]], **evidence: Any) -> list[str]:
    findings = diagnose(is_complete=True, port_names=declared, **evidence).findings
    return [f"{item.text}; {item.remedy}" for item in findings if item.code.id == "port-name-unknown"]


@pytest.mark.parametrize("user", naming(""))
def test_a_port_name_that_no_instance_declares(user: str) -> None:
    (text,) = unknown_ports({"api": {"http", "admin"}}, **naming("admn")[user])
    assert text.startswith(f"{user} names the port admn, which no instance of api declares; did you mean admin?")
    assert not unknown_ports({"api": {"http", "admin"}}, **naming("admin")[user])
    assert not unknown_ports({}, **naming("admn")[user]), "without instances, nothing is known"


def test_a_redirect_selects_the_port_of_another_service() -> None:
    entries = naming("admin")["tcp-route r"]["entries"] | {
        ("service-resolver", "api"): {"Redirect": {"Service": "b"}}
    }
    assert not unknown_ports({"api": set()}, entries=entries)


def test_one_stopped_member_is_not_an_outage_of_its_service() -> None:
    detail = "the instance redis-3 was dialed directly, and has no sidecar"
    rejection = {"RefusedBy": {"Reason": "unavailable", "Text": detail}, "RefusalCause": {"Detail": detail}}
    (problem,) = diagnose(meshes.traffic([meshes.refused("redis", "redis", 5.0) | rejection])).problems
    assert problem.text == f"calls from redis to one instance of redis fail: {detail}"


@pytest.mark.parametrize(
    ("error", "cause", "advice"),
    [
        (
            "no intention matches",
            PeerCause.OTHER_DENIAL,
            "lictor intentions create -port http -datacenter dc2 web far",
        ),
        ("matched intention: web => far (ID: 1): it allows only port admin", PeerCause.PORTS, "change the Ports"),
    ],
)
def test_the_advice_for_a_port_in_another_datacenter_opens_no_other(
    error: str, cause: PeerCause, advice: str
) -> None:
    probe = ProbeResult("denied", error, "10.0.0.2:20000", peer_cause=cause.value)
    far = InstanceStatus("far-1", "n2", cluster="dc2", probe=probe)
    assert advice in explain(Path("web", "far@dc2", callers=(WEB,), callees=(far,), requested_port="http")).remedy


@pytest.mark.parametrize("intention", ["", "* => api", "web => api"])
def test_the_advice_for_a_local_port_opens_no_other(intention: str) -> None:
    path = Path(
        "web",
        "api",
        callers=(WEB,),
        callees=(API,),
        verdict=Verdict(False, tuple(intention.split(" => ")) if intention else ()),
        requested_port="http",
    )
    assert "-from web -to api -port http" in explain(path).remedy
