"""Tokens, policies, roles, auth methods, binding rules and logins."""

from collections.abc import Mapping
from typing import cast

from node.api.client.subject import IDENTITY_PROVIDER_S, Body, Params, Read, Sender, Subject, quote
lazy from node.api.client.results import (
    AuthMethodRow,
    AuthUrlRow,
    BindingRuleRow,
    PolicyRow,
    PolicyTemplateRow,
    Replication,
    RoleRow,
    TokenRow,
)


class AclObjects[T](Subject):
    """One kind of ACL object. The ``id`` of an auth method is its name."""

    def __init__(self, sender: Sender, path: str, list_path: str) -> None:
        super().__init__(sender)
        self._path = path
        self._list_path = list_path

    def all(self, params: Params = ()) -> Read[list[T]]:
        """All objects, without their larger fields."""
        return self._read(self._list_path, params)

    def by_id(self, id: str, params: Params = ()) -> Read[T]:
        """One object."""
        return self._read(f"{self._path}/{quote(id)}", params)

    def by_name(self, name: str) -> Read[T]:
        """One policy or role."""
        return self._read(f"{self._path}/name/{quote(name)}")

    def create(self, body: Body, *, takes_s: float = 0.0) -> T:
        """Create an object. ``takes_s`` is how long its validation may take."""
        return cast("T", self._call("PUT", self._path, body, takes_s=takes_s))

    def update(self, id: str, body: Body, *, takes_s: float = 0.0) -> T:
        """Replace an object."""
        return cast("T", self._call("PUT", f"{self._path}/{quote(id)}", body, takes_s=takes_s))

    def delete(self, id: str, *, allow_404: bool = False) -> bool:
        """Delete an object; return False for a 404."""
        return self._sender.write("DELETE", f"{self._path}/{quote(id)}", allow_404=allow_404).status != 404


class Acl(Subject):
    """``api.acl``."""

    @property
    def tokens(self) -> AclObjects[TokenRow]:
        """The tokens, by accessor ID."""
        return AclObjects(self._sender, "/v1/acl/token", "/v1/acl/tokens")

    @property
    def policies(self) -> AclObjects[PolicyRow]:
        """The policies."""
        return AclObjects(self._sender, "/v1/acl/policy", "/v1/acl/policies")

    @property
    def roles(self) -> AclObjects[RoleRow]:
        """The roles."""
        return AclObjects(self._sender, "/v1/acl/role", "/v1/acl/roles")

    @property
    def auth_methods(self) -> AclObjects[AuthMethodRow]:
        """The auth methods."""
        return AclObjects(self._sender, "/v1/acl/auth-method", "/v1/acl/auth-methods")

    @property
    def binding_rules(self) -> AclObjects[BindingRuleRow]:
        """The binding rules."""
        return AclObjects(self._sender, "/v1/acl/binding-rule", "/v1/acl/binding-rules")

    def own_token(self, params: Params = ()) -> Read[TokenRow]:
        """The client's token."""
        return self._read("/v1/acl/token/self", params)

    def clone_token(self, accessor_id: str, body: Body) -> TokenRow:
        """Create a token with the permissions of another."""
        return cast("TokenRow", self._call("PUT", f"/v1/acl/token/{quote(accessor_id)}/clone", body))

    def bootstrap(self, body: Body) -> TokenRow:
        """Create the first management token."""
        return cast("TokenRow", self._call("PUT", "/v1/acl/bootstrap", body))

    def templates(self) -> Read[dict[str, PolicyTemplateRow]]:
        """The policy templates, by name."""
        return self._read("/v1/acl/templated-policies")

    def preview_template(self, name: str, variables: Body) -> PolicyRow:
        """Return the policy that a template stands for."""
        path = f"/v1/acl/templated-policy/preview/{quote(name).replace('%2F', '/')}"
        return cast("PolicyRow", self._call("POST", path, variables))

    def login(self, auth_method: str, bearer_token: str, meta: Mapping[str, str]) -> TokenRow:
        """Exchange a JWT for a token."""
        body = {"AuthMethod": auth_method, "BearerToken": bearer_token, "Meta": meta}
        return cast("TokenRow", self._call("POST", "/v1/acl/login", body, takes_s=IDENTITY_PROVIDER_S))

    def start_oidc_login(self, body: Body) -> AuthUrlRow:
        """Return the URL at which a browser logs in."""
        return cast("AuthUrlRow", self._call("POST", "/v1/acl/oidc/auth-url", body, takes_s=IDENTITY_PROVIDER_S))

    def finish_oidc_login(self, body: Body) -> TokenRow:
        """Exchange the browser's authorization code for a token."""
        return cast("TokenRow", self._call("POST", "/v1/acl/oidc/callback", body, takes_s=IDENTITY_PROVIDER_S))

    def logout(self) -> None:
        """Delete the client's token."""
        self._sender.write("POST", "/v1/acl/logout")

    def replication(self) -> Read[Replication]:
        """The state of ACL replication."""
        return self._read("/v1/acl/replication")

    def may_read_in_consul(self, resource: str, name: str) -> bool:
        """Ask whether the client's token may read something. Only Consul has this route."""
        question = [{"Resource": resource, "Segment": name, "Access": "read"}]
        return bool(self._call("POST", "/v1/internal/acl/authorize", question)[0]["Allow"])
