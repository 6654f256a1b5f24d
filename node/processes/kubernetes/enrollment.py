"""Logs a pod in with its service account, and registers it with its node's agent. The agent removes both later."""

import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from node.api.client.client import ApiClient
from node.api.client.errors import Rejected
from node.host.files import update_private
from node.host.stored_files import read_or_ignore
from node.processes.kubernetes.errors import IntegrationError
from node.processes.kubernetes.pod_settings import JWT_DIR, SOCKET, STATE_DIR, instance_id_of, pod_variable
from node.processes.sidecar.startup import RetryingApi
from raftstate.model.reason_codes import TOKEN_NOT_FOUND
from raftstate.model.values.pods import (
    CLUSTER_META,
    NAMESPACE_META,
    POD_META,
    POD_UID_META,
    READY_CHECK,
    auth_method_of,
)
from raftstate.user_errors import UserFacingError
lazy from node.api.client.results import TokenRow

_LOGIN_FILE = Path(STATE_DIR, "login.json")
"""Outlives the container, so that a restart does not create another token."""
_ADVICE = "Check the pod of the DaemonSet lictor-agent on this node"
_NO_IDENTITY = (
    ". Only the namespaces given to lictor kubernetes setup have identities, and the default account of an "
    "older one needs its -migrate"
)
Define = Callable[[Sequence[str]], Mapping[str, Any]]
"""Returns a partial service definition, given the identities of the pod's token."""


def instance_id() -> str:
    """Return this pod's instance ID."""
    return instance_id_of(pod_variable("POD_NAME"), pod_variable("POD_UID"))


def enroll(cluster: str, define: Define) -> tuple[ApiClient, str]:
    """Register this pod. Return the agent's API with the pod's token, and the name of its service.

    It waits for the agent and the servers. Raises UserFacingError.
    """
    agent = RetryingApi(f"unix://{SOCKET}", unreachable_advice=_ADVICE)
    if login := read_or_ignore(_LOGIN_FILE, _decode_login, "The pod logs in again"):
        try:
            return _register(agent, login, cluster, define)
        except Rejected as error:
            if error.reason != TOKEN_NOT_FOUND:
                raise
    return _register(agent, _log_in(agent, cluster), cluster, define)


def is_unenrolled(error: UserFacingError) -> bool:
    """Whether an error from the agent means that this pod's registration or its ACL token no longer exists."""
    return isinstance(error, Rejected) and (error.status == 404 or error.reason == TOKEN_NOT_FOUND)


def _decode_login(data: bytes) -> TokenRow:
    login: TokenRow = json.loads(data)
    if not (isinstance(login, dict) and login.keys() >= {"AccessorID", "SecretID"}):
        raise ValueError("it has no token")
    return login


def _log_in(agent: ApiClient, cluster: str) -> TokenRow:
    pod = f"{pod_variable('POD_NAMESPACE')}/{pod_variable('POD_NAME')}"
    jwt = Path(JWT_DIR, "token").read_text()
    try:
        login = agent.acl.login(auth_method_of(cluster), jwt, {"pod": pod})
    except Rejected as error:
        advice = _NO_IDENTITY if error.status == 403 else ""
        raise IntegrationError(f"the pod {pod} cannot log in: {error}{advice}") from None
    update_private(_LOGIN_FILE, json.dumps(login).encode())
    return login


def _register(agent: RetryingApi, login: TokenRow, cluster: str, define: Define) -> tuple[ApiClient, str]:
    definition = define([item["ServiceName"] for item in login.get("ServiceIdentities") or ()])
    id = instance_id()
    meta = {
        "external-source": "kubernetes",
        CLUSTER_META: cluster,
        NAMESPACE_META: pod_variable("POD_NAMESPACE"),
        POD_META: pod_variable("POD_NAME"),
        POD_UID_META: pod_variable("POD_UID"),
    }
    ready = {"CheckID": READY_CHECK + id, "Name": "Pod Ready", "TTL": "100000h"}  # the agent updates it
    complete = {
        **definition,
        "ID": id,
        "Address": pod_variable("POD_IP"),
        "Meta": {**definition.get("Meta", {}), **meta},
        "Checks": [ready, *definition.get("Checks", ())],
    }
    agent.copy_with(token=login["SecretID"]).agent.register_service(complete)
    return ApiClient(agent.address, token=login["SecretID"], unreachable_advice=_ADVICE), definition["Name"]
