"""The admission webhook. Its replicas share a self-signed certificate through a Secret."""

import asyncio
import base64
import datetime
import logging
import secrets
import ssl
import tempfile
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any
from urllib.parse import quote

import msgspec
from aiohttp import web
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from node.host.x509 import common_name
from node.processes.kubernetes.annotations import Invalid
from node.processes.kubernetes.api import Kubernetes, KubernetesError, in_cluster
from node.processes.kubernetes.mutation import Injection, Json, mutate
from node.processes.kubernetes.objects import Object, Secret
from node.processes.kubernetes.pod_security import forbids_sidecars, rejection_advice
from node.processes.kubernetes.pod_settings import READY_PATH, pod_variable
from node.processes.kubernetes.probes import probe_server
from raftstate.clock import utc_now

log = logging.getLogger("lictor.kubernetes")

NAME = "lictor-injector"
"""The name of its Service, its Secret and its webhook configuration."""
PORT = 8443
REVIEW_BYTES_MAX = 8 * 1024 * 1024
LIFETIME = datetime.timedelta(days=3650)
RENEW_BEFORE = datetime.timedelta(days=30)
CHECK_INTERVAL_S = 10.0
RETRY_S = 1.0
LOOKUP_TIMEOUT_S = 2.0
_CONTROLLERS = ("system:serviceaccount:kube-system:", "system:kube-controller-manager")
_WEBHOOK = f"/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/{NAME}"


def admit(review: Json, injection: Injection, namespace_labels: Mapping[str, str]) -> Json:
    """Return the response to an ``AdmissionReview``."""
    request = review["request"]
    response: Json = {"uid": request["uid"], "allowed": True}
    try:
        patch, response["warnings"] = mutate(request["object"], injection, secrets.token_hex(16))
        if patch and forbids_sidecars(namespace_labels):
            response["warnings"].append(_explain_pod_security(request))
        if patch:
            response |= {"patchType": "JSONPatch", "patch": msgspec.json.encode(patch)}
    except Invalid as error:
        response |= {"allowed": False, "status": {"code": 400, "message": f"this pod cannot join the mesh: {error}"}}
    return {"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response}


def _explain_pod_security(request: Json) -> str:
    """Return a warning, because the user or the runtime class may be exempt.

    Raises Invalid for Kubernetes' own controllers, which put errors into their events, and discard warnings.
    """
    advice = rejection_advice(request["namespace"])
    is_controller = request["userInfo"]["username"].startswith(_CONTROLLERS)
    if is_controller and not request["object"]["spec"].get("runtimeClassName"):
        raise Invalid(advice)
    return advice


async def _namespace_labels(kubernetes: Kubernetes, name: str) -> Mapping[str, str]:
    """Return no labels if they cannot be read: they only improve an error message."""
    try:
        async with asyncio.timeout(LOOKUP_TIMEOUT_S):
            namespace = await kubernetes.request("GET", f"/api/v1/namespaces/{quote(name, safe='')}", Object)
    except KubernetesError, TimeoutError:
        return {}
    return namespace.metadata.labels


async def _handle(kubernetes: Kubernetes, injection: Injection, request: web.Request) -> web.Response:
    try:
        review = msgspec.json.decode(await request.read())
        labels = await _namespace_labels(kubernetes, review["request"]["namespace"])
        response = admit(review, injection, labels)
    except LookupError, TypeError, AttributeError, ValueError, RecursionError:
        raise web.HTTPBadRequest(text="expected an AdmissionReview of a pod") from None
    return web.Response(body=msgspec.json.encode(response), content_type="application/json")


def _new_certificate(host: str) -> dict[str, bytes]:
    key = ec.generate_private_key(ec.SECP256R1())
    now = utc_now()
    name = x509.Name([common_name(NAME)])
    builder = x509.CertificateBuilder(
        name, name, key.public_key(), x509.random_serial_number(), now - datetime.timedelta(days=1), now + LIFETIME
    )
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(host)]), critical=False)
    pem = serialization.Encoding.PEM
    return {
        "tls.crt": builder.sign(key, hashes.SHA256()).public_bytes(pem),
        "tls.key": key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()),
    }


def _is_usable(data: dict[str, bytes]) -> bool:
    try:
        expires = x509.load_pem_x509_certificate(data["tls.crt"]).not_valid_after_utc
    except KeyError, ValueError:
        return False
    return "tls.key" in data and utc_now() < expires - RENEW_BEFORE


class Certificate:
    """Keeps the Secret, the TLS context and the webhook's ``caBundle`` in agreement."""

    def __init__(self, kubernetes: Kubernetes, namespace: str) -> None:
        self._kubernetes = kubernetes
        self._namespace = namespace
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._loaded: dict[str, bytes] = {}
        self._is_trusted = False

    async def problem(self) -> str:
        """Return why the API server cannot call this replica yet."""
        return "" if self._is_trusted else "the webhook has no certificate yet"

    async def run(self) -> None:
        """Run forever. A write fails if another replica was faster, and the next attempt reads its result."""
        while True:
            try:
                await self._trust(await self._load())
                self._is_trusted = True
            except KubernetesError as error:
                log.warning("%s; retrying", error)
            await asyncio.sleep(CHECK_INTERVAL_S if self._is_trusted else RETRY_S)

    async def _load(self) -> bytes:
        path = f"/api/v1/namespaces/{self._namespace}/secrets/{NAME}"
        secret = await self._kubernetes.request("GET", path, Secret)
        if not _is_usable(secret.data):
            data = _new_certificate(f"{NAME}.{self._namespace}.svc")
            patch = {"metadata": {"resourceVersion": secret.metadata.resource_version}, "data": data}
            secret = await self._kubernetes.request("PATCH", path, Secret, patch)
        if secret.data != self._loaded:
            with tempfile.NamedTemporaryFile(buffering=0) as file:
                file.write(secret.data["tls.crt"] + secret.data["tls.key"])
                self.context.load_cert_chain(file.name)
            self._loaded = secret.data
        return secret.data["tls.crt"]

    async def _trust(self, certificate: bytes) -> None:
        configuration = await self._kubernetes.request("GET", _WEBHOOK, dict[str, Any])
        clients = [webhook["clientConfig"] for webhook in configuration["webhooks"]]
        bundle = base64.b64encode(certificate).decode()
        if any(client.get("caBundle") != bundle for client in clients):
            for client in clients:
                client["caBundle"] = bundle
            await self._kubernetes.request("PUT", _WEBHOOK, Object, configuration)
            log.info("the API server now trusts the webhook's certificate")


async def run_injector(injection: Injection) -> None:
    """Serve the webhook until cancelled."""
    async with in_cluster() as kubernetes:
        app = web.Application(client_max_size=REVIEW_BYTES_MAX)
        app.router.add_post("/mutate", partial(_handle, kubernetes, injection))
        app.router.add_post("/mutate-by-default", partial(_handle, kubernetes, replace(injection, by_default=True)))
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=RETRY_S)
        await runner.setup()
        try:
            certificate = Certificate(kubernetes, pod_variable("POD_NAMESPACE"))
            await web.TCPSite(runner, pod_variable("POD_IP"), PORT, ssl_context=certificate.context).start()
            async with probe_server({READY_PATH: certificate.problem}):
                await certificate.run()
        finally:
            await runner.cleanup()
