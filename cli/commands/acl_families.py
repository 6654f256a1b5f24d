"""``lictor acl policy``, ``role``, ``auth-method`` and ``binding-rule``: rules, sets of them, and who gets them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from cli.client import API_FLAGS, READ_FLAGS, Api, quote
from cli.commands.acl_rows import (
    ANSWER,
    APPEND,
    DESCRIPTION,
    LINKS,
    MERGE,
    changed_links,
    identities,
    names,
    only_match,
    print_row,
    print_rows,
    say_deleted,
)
from cli.commands.acl_tokens import ID_CHARS
from cli.commands.files import JSON, parsed, text_of
from cli.commands.rows import Columns
from cli.errors import CliError, UsageError
from cli.flags import Args, Command, Flag

_ID_OR_NAME = (Flag("id", "its id, or the beginning of it", "ID"), Flag("name", "or its name", "NAME"))
_NAME = Flag("name", "its name", "NAME", required=True)
_ID = Flag("id", "its id, or the beginning of it", "ID", required=True)
_OVERWRITE = Flag("no-merge", "replace it whole: what is not given gets its default", switch=True)


Form = tuple[tuple[Flag, ...], str]
"""The flags that describe a row, and an example of them."""


@dataclass(frozen=True)
class Family:
    """One kind of rows, and what its commands do."""

    what: str
    """What a row is called, such as ``binding rule``."""
    plural: str
    columns: Columns
    body: Callable[[Args, dict[str, Any]], dict[str, Any]]
    """Returns what the flags make of a row, which is empty for a new one."""
    which: tuple[Flag, ...]
    """How one row is named."""
    example: str
    """Names one."""
    lost: str = ""
    """What is deleted with a row."""
    purpose: str = ""
    """What a row is for, as the end of the help on making one."""

    @property
    def word(self) -> str:
        """The family's word in commands and paths."""
        return self.what.replace(" ", "-")

    def _found(self, api: Api, args: Args) -> dict[str, Any]:
        """Return the row that ``-id`` means, or else ``-name``."""
        name = "" if args.given("id") else args.text("name")
        path, id = f"/v1/acl/{self.word}", args.text("id")
        if name:
            path += f"/name/{quote(name)}" if self.which == _ID_OR_NAME else f"/{quote(name)}"
        else:
            if len(id) != ID_CHARS:
                rows = api.get(f"/v1/acl/{self.plural.replace(' ', '-')}").json()
                id = only_match([row["ID"] for row in rows], self.word, id)
            path += f"/{quote(id)}"
        answer = api.get(path, allow_404=True)
        if answer.status == 404:
            raise CliError(f"no {self.what} {name or args.text('id')!r}; see: lictor acl {self.word} list")
        row: dict[str, Any] = answer.json()
        return row

    def _named(self, api: Api, args: Args) -> dict[str, Any]:
        if args.given("id") == args.given("name"):
            raise UsageError("give either -id or -name")
        return self._found(api, args)

    def _path(self, row: dict[str, Any]) -> str:
        return f"/v1/acl/{self.word}/{quote(row.get('ID') or row['Name'])}"

    def create_row(self, args: Args) -> None:
        """Create a row."""
        print_row(Api.of(args).put(f"/v1/acl/{self.word}", self.body(args, {})).json(), args)

    def list_rows(self, args: Args) -> None:
        """List the rows, or, of binding rules, those of one auth method."""
        params = {"authmethod": args.text("method")} if args.given("method") else {}
        rows = Api.of(args).rows(f"/v1/acl/{self.plural.replace(' ', '-')}", params)
        print_rows(args, rows, self.columns, policies=self is POLICIES)

    def read_row(self, args: Args) -> None:
        """Show one row."""
        print_row(self._named(Api.of(args), args), args)

    def update_row(self, args: Args) -> None:
        """Change a row; what is not given stays. Beside ``-id``, ``-name`` is its new name."""
        if not args.given("id") and not args.given("name"):
            raise UsageError("give -id or -name")
        api = Api.of(args)
        old = self._found(api, args)
        print_row(api.put(self._path(old), self.body(args, old)).json(), args)

    def delete_row(self, args: Args) -> None:
        """Delete a row."""
        api = Api.of(args)
        row = self._named(api, args)
        api.write("DELETE", self._path(row))
        id, name = row.get("ID"), row.get("Name")
        shown = f"{name} ({id})" if id and name else id or name
        with_it = f", with its {self.lost}" if self.lost else ""
        say_deleted(self.what.capitalize(), str(id or name), f"{self.what.capitalize()} deleted{with_it}: {shown}")

    def commands(self, create: Form, update: Form, *narrowing: Flag) -> dict[str, Command]:
        """Return the commands by their names. ``narrowing``: flags of the list."""
        a_row, shows = f"{'an' if self.what[0] in 'aeiou' else 'a'} {self.what}", (*self.which, *READ_FLAGS)
        found = {
            "create": Command(
                f"Create {a_row}{self.purpose}", self.create_row, (*create[0], *ANSWER), example=create[1]
            ),
            "list": Command(f"List the {self.plural}", self.list_rows, (*narrowing, *READ_FLAGS), example="-json"),
            "read": Command(f"Show one {self.what}", self.read_row, shows, example=self.example),
            "update": Command(
                f"Change {a_row}; what is not given stays",
                self.update_row,
                (*self.which, *update[0], *ANSWER),
                details="With -id, -name is the new name." if self.which == _ID_OR_NAME else "",
                example=update[1],
            ),
            "delete": Command(
                f"Delete {a_row}" + (f" with its {self.lost}" if self.lost else ""),
                self.delete_row,
                (*self.which, *API_FLAGS),
                example=self.example,
            ),
        }
        return {f"acl {self.word} {verb}": command for verb, command in found.items()}


def _policy(args: Args, old: dict[str, Any]) -> dict[str, Any]:
    if_empty = "" if old.get("Rules", "").strip() else "the policy grants nothing"  # an empty file never erases rules
    return {
        "Name": args.text("name", old.get("Name", "")),
        "Description": args.text("description", old.get("Description", "")),
        "Rules": text_of(args.text("rules"), if_empty=if_empty) if args.given("rules") else old.get("Rules", ""),
        "Datacenters": args.many("valid-datacenter") or old.get("Datacenters", []),
    }


def _role(args: Args, old: dict[str, Any]) -> dict[str, Any]:
    linked = {
        name: rows for name, rows in changed_links(args, old).items() if name != "Roles"
    }  # only tokens have roles
    texts = {name: args.text(name.lower(), old.get(name, "")) for name in ("Name", "Description")}
    return linked | texts


def _given(args: Args, fields: dict[str, str]) -> dict[str, Any]:
    """Return the fields whose flags are given. ``fields``: their names by the flags'."""
    return {name: args.text(flag) for flag, name in fields.items() if args.given(flag)}


def _method(args: Args, old: dict[str, Any]) -> dict[str, Any]:
    fields = {
        "name": "Name",
        "type": "Type",
        "display-name": "DisplayName",
        "description": "Description",
        "max-token-ttl": "MaxTokenTTL",
        "token-locality": "TokenLocality",
    }
    body = {"Type": old["Type"]} if args.on("no-merge") else dict(old)
    if args.given("config"):
        body["Config"] = parsed(text_of(args.text("config")), JSON, "-config")
    return body | _given(args, fields)


def _rule(args: Args, old: dict[str, Any]) -> dict[str, Any]:
    fields = {
        "method": "AuthMethod",
        "bind-type": "BindType",
        "bind-name": "BindName",
        "selector": "Selector",
        "description": "Description",
    }
    body = {"BindType": "service"} | ({} if args.on("no-merge") else old) | _given(args, fields)
    if args.given("bind-vars"):
        body["BindVars"] = args.pairs("bind-vars")
    elif body["BindType"] != "templated-policy":
        body.pop("BindVars", None)
    return body


POLICIES = Family(
    "policy",
    "policies",
    {name: name for name in ("ID", "Name", "Description")},
    _policy,
    _ID_OR_NAME,
    "-name web",
)
ROLES = Family(
    "role",
    "roles",
    {"ID": "ID", "Name": "Name", "Policies": names("Policies"), "Identities": identities},
    _role,
    _ID_OR_NAME,
    "-name ops",
)
METHODS = Family(
    "auth method",
    "auth methods",
    {"Name": "Name", "Type": "Type", "Expires": "MaxTokenTTL", "Description": "Description"},
    _method,
    (_NAME,),
    "-name ci",
    lost="binding rules and tokens",
    purpose=": whose tokens are good for logging in",
)
RULES = Family(
    "binding rule",
    "binding rules",
    {name: name for name in ("ID", "AuthMethod", "BindType", "BindName", "Selector")},
    _rule,
    (_ID,),
    "-id 7c1f",
    purpose=": what the bearers of an auth method get",
)

_OF_POLICY = (
    DESCRIPTION,
    Flag("rules", "its rules, in HCL or JSON: the text, @FILE, or - for stdin", "RULES"),
    Flag("valid-datacenter", "a datacenter where it applies (default: all)", "DC", many=True),
)
_OF_METHOD = (
    Flag("display-name", "a name for people", "NAME"),
    DESCRIPTION,
    Flag("max-token-ttl", "how long its tokens live, 1m to 24h (default: for ever)", "TIME"),
    Flag("token-locality", "mark its tokens as local or global (default local)", "KIND"),
    Flag("config", "how tokens are checked, in JSON: the text, @FILE, or - for stdin", "JSON"),
)
_OF_RULE = (
    Flag("bind-type", "what is given: service, node, role, policy or templated-policy (default service)", "TYPE"),
    Flag("bind-name", "its name, with ${value.CLAIM} for claims", "NAME"),
    Flag("bind-vars", "a variable of a templated policy, such as name=${value.team}", "KEY=VALUE", many=True),
    Flag("selector", "for which bearers: an expression over value.CLAIM and list.CLAIM (default: all)", "EXPRESSION"),
    DESCRIPTION,
)
COMMANDS = {
    **POLICIES.commands(
        ((_NAME, *_OF_POLICY), """-name web -rules 'service "web" { policy = "write" }'"""),
        (_OF_POLICY, "-name web -rules @web.hcl"),
    ),
    **ROLES.commands(
        ((_NAME, DESCRIPTION, *LINKS), "-name ops -policy-name web"),
        (
            (DESCRIPTION, *LINKS, *(one for one in (*APPEND, *MERGE) if "role" not in one.name)),
            "-name ops -append-policy-name db",
        ),
    ),
    **METHODS.commands(
        (
            (_NAME, Flag("type", "jwt or oidc", "TYPE", required=True), *_OF_METHOD),
            "-name ci -type jwt -max-token-ttl 1h -config @ci.json",
        ),
        ((*_OF_METHOD, _OVERWRITE), "-name ci -max-token-ttl 30m"),
    ),
    **RULES.commands(
        (
            (Flag("method", "the auth method's name", "NAME", required=True), *_OF_RULE),
            """-method ci -bind-name '${value.service}' -selector 'value.branch == "main"'""",
        ),
        ((*_OF_RULE, _OVERWRITE), "-id 7c1f -bind-type role -bind-name ops"),
        Flag("method", "only those of this auth method", "NAME"),
    ),
}
