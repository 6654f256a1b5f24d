"""``lictor acl policy``, ``role``, ``auth-method`` and ``binding-rule``: create, list, read, update and delete."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, cast

lazy import jwt

from cli.api.changes import JSON_FLAG, AlreadyAbsent, reporting
from cli.api.client import API_FLAGS, READ_FLAGS, Api
from cli.api.undo_hint import undoable
from cli.commands.acl.rows import (
    APPEND,
    DESCRIPTION,
    LINKS,
    MERGE,
    WRITE_FLAGS,
    changed_links,
    identities,
    names,
    print_deleted,
    print_row,
    print_rows,
    print_update,
    resolve_id_prefix,
)
from cli.commands.acl.tokens import ID_CHARS
from cli.errors import UsageError
from cli.terminal.flags import Args, Command, Flag
from cli.terminal.input.files import JSON, parse_text, resolve_text_argument
from cli.terminal.rows import Columns, or_dash
from node.api.client.subject import IDENTITY_PROVIDER_S
from raftstate.model.values.input_warnings import warn
from raftstate.model.values.times import format_time
lazy from node.api.client.results import AuthMethodRow, BindingRuleRow, PolicyRow, RoleRow

if TYPE_CHECKING:
    from node.api.client.subjects.acl import AclObjects


_ID_OR_NAME = (Flag("id", "id, or a unique prefix of it", "ID"), Flag("name", "name, instead of -id", "NAME"))
_NAME = Flag("name", "name", "NAME", required=True)
_ID = Flag("id", "id, or a unique prefix of it", "ID", required=True)
_KUBERNETES_FLAGS = {
    "kubernetes-host": "Host",
    "kubernetes-ca-cert": "CACert",
    "kubernetes-service-account-jwt": "ServiceAccountJWT",
}
_REPLACE = Flag("replace", "if one with this name exists, overwrite it", switch=True)
_OVERWRITE = Flag("no-merge", "replace the whole object: omitted fields are reset to their defaults", switch=True)


CommandSpec = tuple[tuple[Flag, ...], str]
"""The flags that define an object, and example arguments."""


@dataclass(frozen=True)
class ObjectType[T: Mapping[str, Any]]:
    """One kind of ACL object and its commands."""

    noun: str
    """The object's name in messages, such as ``binding rule``."""
    plural: str
    objects: Callable[[Api], AclObjects[T]]
    columns: Columns[T]
    body: Callable[[Args, T], dict[str, Any]]
    """Builds the request body from the flags and the existing object, which is empty on creation."""
    selector_flags: tuple[Flag, ...]
    """The flags that select one object."""
    example: str
    """Example arguments that select one object."""
    dependents: str = ""
    """What is deleted together with the object."""
    purpose: str = ""
    """Appended to the summary of the create command."""
    validation_s: float = 0.0
    """How long the servers may need to validate the object."""

    @property
    def command_name(self) -> str:
        """The type's name in commands."""
        return self.noun.replace(" ", "-")

    def _lookup(self, api: Api, args: Args) -> T:
        """Return the object that ``-id``, or else ``-name``, selects."""
        name = "" if args.given("id") else args.text("name")
        objects = self.objects(api)
        if not name:
            read = objects.by_id(self._whole_id(objects, args.text("id")))
        elif self.selector_flags == _ID_OR_NAME:
            read = objects.by_name(name)
        else:
            read = objects.by_id(name)
        row = read.find()
        if row is None:
            raise AlreadyAbsent(
                f"no {self.noun} {name or args.text('id')!r}; see: lictor acl {self.command_name} list"
            )
        return row

    def _lookup_by_id_or_name(self, api: Api, args: Args) -> T:
        if args.given("id") == args.given("name"):
            raise UsageError("give either -id or -name")
        return self._lookup(api, args)

    def _whole_id(self, objects: AclObjects[T], id: str) -> str:
        if len(id) == ID_CHARS:
            return id
        return resolve_id_prefix([row["ID"] for row in objects.all().fetch()], self.command_name, id)

    def _key(self, row: T) -> str:
        return str(row.get("ID") or row["Name"])

    def create_row(self, args: Args) -> None:
        """Create an object."""
        api = Api.of(args)
        objects = self.objects(api)
        old = cast("T", {})
        body = self.body(args, old)
        if not args.boolean("replace"):
            print_row(objects.create(body, takes_s=self.validation_s), args)
            return
        with suppress(AlreadyAbsent):
            old = self._lookup(api, args)
        if old:
            new = objects.update(self._key(old), body, takes_s=self.validation_s)
        else:
            new = objects.create(body, takes_s=self.validation_s)
        print_update(old, new, args)

    def list_rows(self, args: Args) -> None:
        """List the objects; binding rules can be filtered by auth method."""
        params = {"authmethod": args.text("method")} if args.given("method") else {}
        rows = self.objects(Api.of(args)).all(params).rows()
        print_rows(args, rows, self.columns, policies=self is POLICIES)

    def read_row(self, args: Args) -> None:
        """Show one object."""
        print_row(self._lookup_by_id_or_name(Api.of(args), args), args)

    def update_row(self, args: Args) -> None:
        """Update an object, keeping omitted fields. With ``-id``, ``-name`` is the new name."""
        if not args.given("id") and not args.given("name"):
            raise UsageError("give -id or -name")
        api = Api.of(args)
        old = self._lookup(api, args)
        new = self.objects(api).update(self._key(old), self.body(args, old), takes_s=self.validation_s)
        print_update(old, new, args)

    def delete_row(self, args: Args) -> None:
        """Delete an object."""
        with reporting(args):
            self._delete(args)

    def _delete(self, args: Args) -> None:
        api = Api.of(args)
        row = self._lookup_by_id_or_name(api, args)
        with undoable(args, api) as writer:
            self.objects(writer).delete(self._key(row))
        id = row.get("ID")
        name = row.get("Name")
        label = f"{name} ({id})" if id and name else id or name
        suffix = f", with its {self.dependents}" if self.dependents else ""
        print_deleted(self.noun.capitalize(), str(id or name), f"{self.noun.capitalize()} deleted{suffix}: {label}")

    def commands(self, create: CommandSpec, update: CommandSpec, *filter_flags: Flag) -> dict[str, Command]:
        """Return the commands by name. ``filter_flags`` holds the filter flags of the list command."""
        with_article = f"{'an' if self.noun[0] in 'aeiou' else 'a'} {self.noun}"
        read_flags = (*self.selector_flags, *READ_FLAGS)
        by_verb = {
            "create": Command(
                f"Create {with_article}{self.purpose}", self.create_row, (*create[0], *WRITE_FLAGS), example=create[1]
            ),
            "list": Command(f"List the {self.plural}", self.list_rows, (*filter_flags, *READ_FLAGS), example="-json"),
            "read": Command(f"Show one {self.noun}", self.read_row, read_flags, example=self.example),
            "update": Command(
                f"Update {with_article}; omitted fields keep their values",
                self.update_row,
                (*self.selector_flags, *update[0], *WRITE_FLAGS),
                details="With -id, -name is the new name." if self.selector_flags == _ID_OR_NAME else "",
                example=update[1],
            ),
            "delete": Command(
                f"Delete {with_article}" + (f" with its {self.dependents}" if self.dependents else ""),
                self.delete_row,
                (*self.selector_flags, JSON_FLAG, *API_FLAGS),
                example=self.example,
            ),
        }
        return {f"acl {self.command_name} {verb}": command for verb, command in by_verb.items()}


def _policy(args: Args, old: PolicyRow) -> dict[str, Any]:
    if_empty = "" if old.get("Rules", "").strip() else "the policy grants nothing"  # an empty file never erases rules
    return {
        "Name": args.text("name", old.get("Name", "")),
        "Description": args.text("description", old.get("Description", "")),
        "Rules": resolve_text_argument(args.text("rules"), if_empty=if_empty)
        if args.given("rules")
        else old.get("Rules", ""),
        "Datacenters": args.texts("valid-datacenter") or old.get("Datacenters", []),
    }


def _role(args: Args, old: RoleRow) -> dict[str, Any]:
    # Only tokens can link to roles.
    role_links = {name: rows for name, rows in changed_links(args, old).items() if name != "Roles"}
    texts = {
        "Name": args.text("name", old.get("Name", "")),
        "Description": args.text("description", old.get("Description", "")),
    }
    return role_links | texts


def _fields_from_flags(args: Args, fields: dict[str, str]) -> dict[str, Any]:
    """Return the fields whose flags were given. ``fields`` maps flag names to field names."""
    return {name: args.text(flag) for flag, name in fields.items() if args.given(flag)}


def _method(args: Args, old: AuthMethodRow) -> dict[str, Any]:
    fields = {
        "name": "Name",
        "type": "Type",
        "display-name": "DisplayName",
        "description": "Description",
        "max-token-ttl": "MaxTokenTTL",
        "token-locality": "TokenLocality",
    }
    body: dict[str, Any] = {"Type": old["Type"]} if args.boolean("no-merge") else dict(old)
    if args.given("config"):
        body["Config"] = parse_text(resolve_text_argument(args.text("config")), JSON, "-config")
    kubernetes = {
        key: resolve_text_argument(args.text(flag)) for flag, key in _KUBERNETES_FLAGS.items() if args.given(flag)
    }
    if kubernetes:
        body["Config"] = dict(body.get("Config") or {}) | kubernetes
    if isinstance(config := body.get("Config"), dict):
        _warn_if_expiring(str(config.get("ServiceAccountJWT")))
    return body | _fields_from_flags(args, fields)


def _warn_if_expiring(reviewer_token: str) -> None:
    """Warn about a token like those of ``kubectl create token``, which last one hour by default."""
    with suppress(jwt.PyJWTError, KeyError, TypeError, ValueError, OverflowError):
        expiry = format_time(jwt.decode(reviewer_token.strip(), options={"verify_signature": False})["exp"])
        warn(
            f"ServiceAccountJWT expires at {expiry}, and every login fails from then on. Use the token of a Secret "
            "of type kubernetes.io/service-account-token, which does not expire"
        )


def _rule(args: Args, old: BindingRuleRow) -> dict[str, Any]:
    fields = {
        "method": "AuthMethod",
        "bind-type": "BindType",
        "bind-name": "BindName",
        "selector": "Selector",
        "description": "Description",
    }
    kept: Mapping[str, object] = {} if args.boolean("no-merge") else old
    body: dict[str, Any] = {"BindType": "service", **kept, **_fields_from_flags(args, fields)}
    if args.given("bind-vars"):
        body["BindVars"] = args.pairs("bind-vars")
    elif body["BindType"] != "templated-policy":
        body.pop("BindVars", None)
    return body


POLICIES: ObjectType[PolicyRow] = ObjectType(
    "policy",
    "policies",
    lambda api: api.acl.policies,
    {
        "ID": lambda row: row["ID"],
        "Name": lambda row: row["Name"],
        "Description": lambda row: or_dash(row["Description"]),
    },
    _policy,
    _ID_OR_NAME,
    "-name web",
)
ROLES: ObjectType[RoleRow] = ObjectType(
    "role",
    "roles",
    lambda api: api.acl.roles,
    {
        "ID": lambda row: row["ID"],
        "Name": lambda row: row["Name"],
        "Policies": lambda row: names(row.get("Policies")),
        "Identities": identities,
    },
    _role,
    _ID_OR_NAME,
    "-name ops",
)
METHODS: ObjectType[AuthMethodRow] = ObjectType(
    "auth method",
    "auth methods",
    lambda api: api.acl.auth_methods,
    {
        "Name": lambda row: row["Name"],
        "Type": lambda row: row["Type"],
        "Expires": lambda row: or_dash(row.get("MaxTokenTTL")),
        "Description": lambda row: or_dash(row.get("Description")),
    },
    _method,
    (_NAME,),
    "-name ci",
    dependents="binding rules and tokens",
    purpose=", which lets clients log in with a JWT, OIDC or a Kubernetes service account",
    validation_s=IDENTITY_PROVIDER_S,
)
RULES: ObjectType[BindingRuleRow] = ObjectType(
    "binding rule",
    "binding rules",
    lambda api: api.acl.binding_rules,
    {
        "ID": lambda row: row["ID"],
        "AuthMethod": lambda row: row["AuthMethod"],
        "BindType": lambda row: row["BindType"],
        "BindName": lambda row: or_dash(row["BindName"]),
        "Selector": lambda row: or_dash(row["Selector"]),
    },
    _rule,
    (_ID,),
    "-id 7c1f",
    purpose=", which grants permissions to clients that log in with an auth method",
)

_POLICY_FLAGS = (
    DESCRIPTION,
    Flag("rules", "rules in HCL or JSON: inline, @FILE, or - for stdin", "RULES"),
    Flag("valid-datacenter", "datacenter in which the policy applies (default: all)", "DC", many=True),
)
_METHOD_FLAGS = (
    Flag("display-name", "display name", "NAME"),
    DESCRIPTION,
    Flag("max-token-ttl", "lifetime of the tokens it issues, 1m to 24h (default: no expiry)", "TIME"),
    Flag("token-locality", "mark its tokens as local or global (default local)", "KIND"),
    Flag("config", "the type's configuration in JSON: inline, @FILE, or - for stdin", "JSON"),
    Flag("kubernetes-host", "address of the Kubernetes API server", "URL"),
    Flag("kubernetes-ca-cert", "CA certificate of the Kubernetes API server in PEM: inline or @FILE", "PEM"),
    Flag("kubernetes-service-account-jwt", "token for calling the Kubernetes API: inline or @FILE", "JWT"),
)
_RULE_FLAGS = (
    Flag("bind-type", "what to bind: service, node, role, policy or templated-policy (default service)", "TYPE"),
    Flag("bind-name", "name to bind; ${value.CLAIM} inserts a claim", "NAME"),
    Flag("bind-vars", "a variable of a templated policy, such as name=${value.team}", "KEY=VALUE", many=True),
    Flag(
        "selector",
        "which logins the rule matches, by value.CLAIM, list.CLAIM or serviceaccount.FIELD (default: all)",
        "EXPRESSION",
    ),
    DESCRIPTION,
)
COMMANDS = {
    **POLICIES.commands(
        ((_NAME, *_POLICY_FLAGS, _REPLACE), """-name web -rules 'service "web" { policy = "write" }'"""),
        (_POLICY_FLAGS, "-name web -rules @web.hcl"),
    ),
    **ROLES.commands(
        ((_NAME, DESCRIPTION, *LINKS, _REPLACE), "-name ops -policy-name web"),
        (
            (DESCRIPTION, *LINKS, *(flag for flag in (*APPEND, *MERGE) if "role" not in flag.name)),
            "-name ops -append-policy-name db",
        ),
    ),
    **METHODS.commands(
        (
            (_NAME, Flag("type", "jwt, oidc or kubernetes", "TYPE", required=True), *_METHOD_FLAGS, _REPLACE),
            "-name ci -type jwt -max-token-ttl 1h -config @ci.json",
        ),
        ((*_METHOD_FLAGS, _OVERWRITE), "-name ci -max-token-ttl 30m"),
    ),
    **RULES.commands(
        (
            (Flag("method", "the auth method's name", "NAME", required=True), *_RULE_FLAGS),
            """-method ci -bind-name '${value.service}' -selector 'value.branch == "main"'""",
        ),
        ((*_RULE_FLAGS, _OVERWRITE), "-id 7c1f -bind-type role -bind-name ops"),
        Flag("method", "only list the rules of this auth method", "NAME"),
    ),
}
