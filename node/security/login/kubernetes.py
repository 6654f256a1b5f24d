"""The ``kubernetes`` auth method: the Kubernetes API server verifies a service account's token.

Source: Kubernetes' TokenReview API (``authentication.k8s.io/v1``), and Consul's "Kubernetes auth method" page.
"""

import logging
import re
from typing import Any

import jwt
import msgspec
from yarl import URL

from node.config.settings import is_loopback
from node.errors import Refused
from node.security.login.claims import Identity, service_account
from node.security.login.fetch import BadStatus, checked_url, fetch_json, tls_context_for
from node.security.login.verify import BadToken
from proxy.http_client.environment import ProxyEnvironment
from raftstate.model.rows.auth_method import AuthMethod, is_jwt
from raftstate.model.values.pod_identity import IDENTITY_PREFIX, Account, is_pod_identity
from raftstate.model.values.pods import BoundPod

log = logging.getLogger("lictor.acl")

SERVICE_NAME_ANNOTATION = "consul.hashicorp.com/service-name"
"""On a ServiceAccount, replaces its name in binding rules."""
TOKEN_CHARS_MAX = 16 * 1024
_DNS_NAME = "[a-z0-9][a-z0-9.-]{0,252}"
_USERNAME = re.compile(f"system:serviceaccount:({_DNS_NAME}):({_DNS_NAME})")
_REVIEWER_ADVICE = {
    401: "Kubernetes no longer accepts the method's ServiceAccountJWT: replace it with a token that does not expire",
    403: "the method's ServiceAccountJWT must be allowed to create tokenreviews and get serviceaccounts",
}


class _User(msgspec.Struct):
    username: str = ""
    uid: str = ""
    extra: dict[str, list[str]] | None = None


class _ReviewStatus(msgspec.Struct):
    authenticated: bool = False
    user: _User = msgspec.field(default_factory=_User)
    error: str = ""
    audiences: list[str] | None = None


class _Metadata(msgspec.Struct):
    annotations: dict[str, str] | None = None


def api_server_url(host: str) -> URL:
    """Return the API server's URL for ``Host``. Raises Refused."""
    url = checked_url(host if "://" in host else f"https://{host}", "Host")
    if url.scheme == "http" and not is_loopback(url.host or ""):
        raise Refused("Host must use https, because tokens are sent to it; http is allowed only on loopback")
    return url


def expiry_of(token: str) -> float:
    """Return a JWT's unverified ``exp`` claim, in seconds since the epoch; 0 if it has no usable one."""
    try:
        expires = jwt.decode(token.strip(), options={"verify_signature": False}).get("exp")
    except jwt.InvalidTokenError:
        return 0.0
    return float(expires) if isinstance(expires, int | float) and 0 < expires < 2**33 else 0.0


class ApiServer:
    """The Kubernetes API server of an auth method. ``reviewer_token`` is the method's ``ServiceAccountJWT``."""

    def __init__(self, method: AuthMethod, reviewer_token: str, proxy_environment: ProxyEnvironment = dict) -> None:
        self._proxy_environment = proxy_environment
        self.method = method
        self._url = api_server_url(method.config.host)
        self._tls = tls_context_for(method.config.ca_cert, "CACert")
        self._headers = {"Authorization": f"Bearer {reviewer_token.strip()}"}

    async def identity(self, token: str) -> Identity:
        """Return the service account that a token belongs to.

        Raises Refused: 403 for an invalid token, 502 if the API server fails or is unreachable.
        """
        if len(token) > TOKEN_CHARS_MAX or not is_jwt(token):
            raise BadToken("it is not a JWT")
        audiences = self.method.config.audiences
        spec = {"token": token.strip(), **({"audiences": audiences} if audiences else {})}
        review = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": spec}
        try:
            reply = await self._request("apis/authentication.k8s.io/v1/tokenreviews", review)
            status = msgspec.convert(reply.get("status"), _ReviewStatus)
            if status.error or not status.authenticated:
                reason = status.error.replace(token.strip(), "the token")[:200]
                log.info("acl: auth method %s: Kubernetes rejected a token: %r", self.method.name, reason)
                raise BadToken(
                    f"Kubernetes does not accept it: {reason!r}" if reason else "Kubernetes does not accept it"
                )
            if audiences and not set(audiences).intersection(status.audiences or ()):
                raise BadToken(f"it is not for the audience {' or '.join(audiences)}")
            account = _USERNAME.fullmatch(status.user.username)
            if account is None:
                raise BadToken("it does not belong to a service account")
            namespace, name = account.groups()
            reply = await self._request(f"api/v1/namespaces/{namespace}/serviceaccounts/{name}")
            annotations = msgspec.convert(reply.get("metadata"), _Metadata).annotations or {}
        except msgspec.ValidationError as error:
            raise Refused(f"{self._url} sent an unexpected response: {error}", http_status=502) from None
        identity = Account(namespace, name).identity_under(self.method.config.namespaces.get(namespace, {}))
        name = annotations.get(SERVICE_NAME_ANNOTATION, name)
        if is_pod_identity(name):
            raise BadToken(f"the service-name annotation of its account has the reserved prefix {IDENTITY_PREFIX}")
        return service_account(namespace, name, status.user.uid, self._pod_of(status.user), identity)

    def _pod_of(self, user: _User) -> BoundPod | None:
        """Return the pod that a token is bound to, if the method requires one. Raises BadToken."""
        if not (prefix := self.method.config.node_prefix):
            return None
        uid, node = (
            (user.extra or {}).get(f"authentication.kubernetes.io/{key}") for key in ("pod-uid", "node-name")
        )
        if not (uid and node):
            raise BadToken("it does not name a pod and its node: use a projected token, on Kubernetes 1.30 or later")
        return BoundPod(uid[0], prefix + node[0])

    async def _request(self, path: str, body: dict[str, Any] | None = None) -> dict[str, Any]:
        try:
            return await fetch_json(
                self._url / path,
                self._tls,
                json=body,
                headers=self._headers,
                proxy_environment=self._proxy_environment,
                server_name=self.method.config.tls_server_name,
            )
        except BadStatus as error:
            if advice := _REVIEWER_ADVICE.get(error.status):
                raise Refused(f"{error}: {advice}", http_status=502) from None
            raise
