"""Prepares both sides for the Helm chart."""

import base64
import re
from collections.abc import Container, Sequence
from typing import Any

from cli.api.client import Api
from cli.commands.kubernetes.kubectl import Json, Kubectl
from cli.commands.kubernetes.namespaces import Choices, Namespaces
from cli.errors import CliError, UsageError
from node.processes.kubernetes.pod_settings import AUDIENCE
from node.waiting import polls
from raftstate.model.values.pods import SYNC_PREFIX, auth_method_of
lazy from node.api.client.results import BindingRuleRow

REVIEWER = "lictor-reviewer"
JOIN_SECRET = "lictor-join-token"  # noqa: S105 - a name
SYNC_ACCOUNT = "lictor-sync"
TOKEN_WAIT_S = 60
_LABEL = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_CLUSTER = re.compile(r"[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?")
_RULE = "Created by lictor kubernetes setup"


def check_names(cluster: str, own: str, namespaces: Sequence[str]) -> None:
    """Raise UsageError unless a cluster can be set up with these names. ``own`` is Lictor's namespace."""
    where = "lictor kubernetes setup"
    if not _CLUSTER.fullmatch(cluster):
        raise UsageError(f"{where}: -cluster must have at most 32 lower-case letters, digits and hyphens")
    if invalid := [name for name in (own, *namespaces) if not _LABEL.fullmatch(name)]:
        raise UsageError(f"{where}: {invalid[0]!r} is not the name of a namespace")
    if not namespaces or own in namespaces or "kube-system" in namespaces:
        raise UsageError(
            f"{where}: -namespaces must list the namespaces of your applications, and neither {own} nor kube-system, "
            "whose pods must start without the injector"
        )


def set_up(api: Api, kubectl: Kubectl, cluster: str, own: str, choices: Choices, api_server: str) -> None:
    """Create or update what the chart needs. Raises UserFacingError, before any change if it refuses a choice."""
    name = auth_method_of(cluster)
    uid = kubectl.get("namespace", "kube-system")["metadata"]["uid"]
    description = f"Kubernetes cluster {uid}"
    methods = {item["Name"]: item.get("Description", "") for item in api.acl.auth_methods.all().fetch()}
    if methods.get(name, description) != description:
        raise CliError(
            f"the name {cluster} belongs to another Kubernetes cluster: choose another. If that cluster is gone, "
            "remove it first; see docs/tasks/kubernetes.md#remove-a-cluster"
        )
    if other := next((key for key, text in methods.items() if text == description and key != name), ""):
        raise CliError(f"this Kubernetes cluster is already set up, with the auth method {other}")
    _require_free_prefix(api, cluster, is_new=name not in methods)
    rules = api.acl.binding_rules.all({"authmethod": name}).fetch() if name in methods else []
    stored = api.acl.auth_methods.by_id(name).fetch()["Config"] if name in methods else {}
    selectors = {rule["Selector"] for rule in rules}
    by_account = [namespace for namespace in choices.namespaces if _former_selector(namespace) in selectors]
    namespaces = Namespaces(api, kubectl, cluster, stored.get("Namespaces", {}), by_account)
    routed = namespaces.decide(choices)
    endpoint = kubectl.run("config", "view", "--minify", "--flatten")["clusters"][0]["cluster"]
    jwt, cluster_ca = _create_reviewer(kubectl, own)
    config = {
        **connection_settings(endpoint, cluster_ca, api_server),
        "ServiceAccountJWT": jwt,
        "Audiences": [AUDIENCE],
        "NodePrefix": f"{cluster}-",
        **({"Namespaces": routed} if routed else {}),
    }
    method = {"Name": name, "Type": "kubernetes", "Description": description, "Config": config}
    if name in methods:
        api.acl.auth_methods.update(name, method)
    else:
        api.acl.auth_methods.create(method)
    _put_sync_policy(api, cluster)
    _put_rules(api, name, own, choices.namespaces, routed, rules)
    _put_join_token(api, kubectl, cluster)


def connection_settings(endpoint: Json, cluster_ca: str, api_server: str) -> dict[str, str]:
    """Return how the servers reach and verify the API server. ``endpoint`` is the kubeconfig's cluster."""
    kubectl_ca = base64.b64decode(endpoint.get("certificate-authority-data", "")).decode()
    if api_server and api_server != endpoint["server"]:
        # kubectl may use an access proxy with its own CA, and this address may be the proxy's or the API server's.
        authorities = dict.fromkeys(filter(None, (cluster_ca, kubectl_ca)))
        return {"Host": api_server, "CACert": "\n".join(authorities)}
    settings = {"Host": endpoint["server"], "CACert": kubectl_ca or cluster_ca}
    if server_name := endpoint.get("tls-server-name"):
        settings["TLSServerName"] = server_name
    return settings


def _require_free_prefix(api: Api, cluster: str, *, is_new: bool) -> None:
    """The cluster's join token can take the name of any failed node that has its prefix."""
    nodes = [row["Node"] for row in api.catalog.nodes().visible()] if is_new else []
    if taken := next((node for node in nodes if node.startswith(f"{cluster}-")), ""):
        raise CliError(
            f"this cluster's agents would be named {cluster}-NODE, which could replace {taken}: choose another name, "
            "or expel that node"
        )


def _object(kind: str, name: str, **fields: Any) -> Json:
    version = "rbac.authorization.k8s.io/v1" if "Role" in kind else "v1"
    return {"apiVersion": version, "kind": kind, **fields, "metadata": {"name": name, **fields.get("metadata", {})}}


def _create_reviewer(kubectl: Kubectl, namespace: str) -> tuple[str, str]:
    """Create the account with which the servers verify pods' tokens. Return its token, and the cluster's CA."""
    kubectl.apply(
        _object("Namespace", namespace, metadata={"labels": {"pod-security.kubernetes.io/enforce": "privileged"}}),
        _object("ServiceAccount", REVIEWER),
        _object(
            "ClusterRole",
            REVIEWER,
            rules=[
                {"apiGroups": ["authentication.k8s.io"], "resources": ["tokenreviews"], "verbs": ["create"]},
                {"apiGroups": [""], "resources": ["serviceaccounts"], "verbs": ["get"]},
            ],
        ),
        _object(
            "ClusterRoleBinding",
            REVIEWER,
            roleRef={"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": REVIEWER},
            subjects=[{"kind": "ServiceAccount", "name": REVIEWER, "namespace": namespace}],
        ),
        _object(
            "Secret",
            REVIEWER,
            type="kubernetes.io/service-account-token",
            metadata={"annotations": {"kubernetes.io/service-account.name": REVIEWER}},
        ),
    )
    for _ in polls(TOKEN_WAIT_S, 0.5, what=f"a token in the Secret {REVIEWER}"):
        data = kubectl.get("secret", REVIEWER).get("data", {})
        if "token" in data:
            return base64.b64decode(data["token"]).decode(), base64.b64decode(data.get("ca.crt", "")).decode()
    raise CliError(f"Kubernetes has not put a token into the Secret {REVIEWER}: check its controller manager")


def _put_sync_policy(api: Api, cluster: str) -> None:
    """See `node.backend.acl.catalog_sync`."""
    own = SYNC_PREFIX + cluster
    name = auth_method_of(cluster)
    existing = api.acl.policies.by_name(name).find()
    rules = f'node "{own}" {{ policy = "write" }}\nnode_prefix "" {{ policy = "read" }}\n'
    rules += f'service "{own}" {{ policy = "write" }}\nservice_prefix "" {{ policy = "read" }}\n'
    policy = {"Name": name, "Description": f"Catalog sync of the Kubernetes cluster {cluster}", "Rules": rules}
    if existing is None:
        api.acl.policies.create(policy)
    else:
        api.acl.policies.update(existing["ID"], policy)


def _selector(namespace: str) -> str:
    return f'serviceaccount.namespace == "{namespace}"'


def _former_selector(namespace: str) -> str:
    return f'{_selector(namespace)} and serviceaccount.name != "default"'


def _put_rules(
    api: Api,
    method: str,
    own: str,
    namespaces: Sequence[str],
    routed: Container[str],
    stored: Sequence[BindingRuleRow],
) -> None:
    """Every rule names a namespace. A migrated namespace's rule is changed in place, so that no login fails."""
    obsolete = {rule["Selector"]: rule["ID"] for rule in stored if rule["Description"] == _RULE}

    def put(selector: str, kind: str, name: str, replaced: str = "") -> None:
        id = obsolete.pop(selector, "") or obsolete.pop(replaced, "")
        fields = {"Selector": selector, "BindType": kind, "BindName": name}
        if any(fields.items() <= rule.items() for rule in stored):
            return
        body = {"AuthMethod": method, "Description": _RULE, **fields}
        if id:
            api.acl.binding_rules.update(id, body)
        else:
            api.acl.binding_rules.create(body)

    put(f'{_selector(own)} and serviceaccount.name == "{SYNC_ACCOUNT}"', "policy", method)
    for namespace in namespaces:
        if namespace in routed:
            put(_selector(namespace), "service", "${serviceaccount.identity}", _former_selector(namespace))
        else:
            put(_former_selector(namespace), "service", "${serviceaccount.name}")
    for id in obsolete.values():
        api.acl.binding_rules.delete(id)


def _put_join_token(api: Api, kubectl: Kubectl, cluster: str) -> None:
    """Create the agents' join token, unless both sides have it. Its secret cannot be read again."""
    name = auth_method_of(cluster)
    if any(row["Name"] == name for row in api.hosts.join_tokens().fetch()):
        if kubectl.get("secret", JOIN_SECRET):
            return
        api.hosts.revoke_join_token(name)
    body = {"Name": name, "Role": "client", "TTL": "0s", "NodePrefix": f"{cluster}-"}
    token = api.hosts.create_join_token(body)["Token"]
    kubectl.apply(_object("Secret", JOIN_SECRET, data={"token": base64.b64encode(token.encode()).decode()}))
