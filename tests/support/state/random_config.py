"""Seeded random configuration: entries of every kind, intentions, keys, policies and roles, with awkward text."""

import random
import uuid
from collections.abc import Iterator
from typing import Any

import msgspec.inspect as shape

from raftstate.entries import KINDS, stored_kinds
from raftstate.entries.schema import Duration, type_info_of
from raftstate.model.rows.acl import NodeIdentity, Policy, Role, ServiceIdentity, TemplatedPolicy, TemplateVariables
from raftstate.model.rows.intention import HeaderMatch, HTTPMatch, Intention, Permission
from raftstate.model.rows.jwt import JwtRequirement, ProviderRef, VerifyClaim
from raftstate.state import commands as c
from tests.support.gateways.ingress import certificate_for

NAMES = ("web", "db", "Billing", "no", "1", "é", "a b", "a.b", "Kind")
PADDED_NAME = " padded "
"""Older releases stored such names as they are. New writes trim them."""
FRAGMENTS = (
    *(*NAMES, PADDED_NAME),
    *("", " ", "\t", "\n", "\r", "\r\n", "\n\n", "\0", "\x1b", "\x7f", "\x85", "\xa0", "\u2028", "\ufeff", "\uffff"),
    *("EOT", "<<", "${x}", "#", "//", "/*", '"', "'", "\\", "\\n", "- ", ": ", "---", "{", "[", "%", "?", "&", "+"),
    *("true", "null", "~", "1.", "1e3", "0x1f", "010", "12:30", "=", "/", ".", "..", "/../", "😀"),
)
NUMBERS = (0, 1, 2, 10, 100, 8080, 30_000, 5_000_000_000, -1, 0.5, 1e-7, 1e22)
DURATIONS = (0, 10, 0.5, 30_000, 99_999_999, 1_500_000_000, "0", "10s", " 1m ")


class Generator:
    """Makes commands, many of which the state machine rejects."""

    def __init__(self, seed: int, names: tuple[str, ...]) -> None:
        self.random = random.Random(seed)
        self._names = names

    def text(self) -> str:
        return "".join(self.random.choices(FRAGMENTS, k=self.random.randint(1, 4)))

    def name(self) -> str:
        return self.random.choice(self._names)

    def id(self) -> str:
        return str(uuid.UUID(int=self.random.getrandbits(128)))

    def some(self, make: Any, most: int = 2) -> list[Any]:
        return [make() for _ in range(self.random.randint(0, most))]

    def json(self, depth: int = 3) -> Any:
        match self.random.randrange(5 if depth else 3):
            case 0:
                return self.text()
            case 1:
                return self.random.choice(NUMBERS)
            case 2:
                return self.random.choice((True, False, None))
            case 3:
                return self.some(lambda: self.json(depth - 1))
            case _:
                return dict(self.some(lambda: (self.text(), self.json(depth - 1))))

    def value(self, form: shape.Type, start: Any = None) -> Any:
        """Return a value of a type. With ``start``, a variation of that value."""
        choice = self.random.choice
        match form:
            case _ if form == type_info_of(Duration):
                return choice(DURATIONS)
            case shape.UnionType():
                return self.value(form.types[0] if start else choice(form.types), start)
            case shape.StructType():
                field, start = choice(form.fields), start or {}
                return {**start, field.encode_name: self.value(field.type, start.get(field.encode_name))}
            case shape.VarTupleType() if start:
                return [self.value(form.item_type, start[0]), *start[1:]]
            case shape.VarTupleType():
                return self.some(lambda: self.value(form.item_type))
            case shape.DictType():
                key = choice((self.name(), self.text()))
                return {**(start or {}), key: self.value(form.value_type)}
            case shape.StrType():
                return choice((self.name(), self.text(), "", "tcp", "HTTP", "default"))
            case shape.IntType() | shape.FloatType():
                return choice(NUMBERS)
            case shape.BoolType():
                return choice((True, False))
            case shape.NoneType():
                return None
            case _:
                return self.json()

    def intention(self) -> c.Command:
        choice = self.random.choice
        provider = ProviderRef(self.name(), tuple(self.some(lambda: VerifyClaim((self.text(),), self.text()))))
        jwt = choice((None, None, JwtRequirement((provider,), choice((True, False)))))
        matches = (
            HTTPMatch(),
            HTTPMatch(path_prefix=f"/{self.text()}", methods=("GET", choice(("GET", "post")))),
            HTTPMatch(path_regex=self.text()),
            HTTPMatch(header=(HeaderMatch(self.name(), exact=self.text(), invert=choice((True, False))),)),
        )
        permissions = tuple(self.some(lambda: Permission(choice(("allow", "deny")), choice(matches))))
        row = Intention(
            id=self.id(),
            source_name=choice((self.name(), "*", f"web:{self.name()}")),
            destination_name=choice((self.name(), "*", f"db:{self.name()}")),
            action="" if permissions else choice(("allow", "deny")),
            permissions=permissions,
            description=choice(("", self.text())),
            meta=dict(self.some(lambda: (self.name(), self.text()))),
            jwt=jwt,
        )
        return c.UpsertIntention(row, resolve=False)

    def intentions_entry(self) -> c.Command:
        """Return a ``service-intentions`` entry, which may require a JWT of all its sources."""
        sources = [{"Name": name, "Action": "allow"} for name in self.random.sample(NAMES, 2)]
        jwt = self.random.choice(({}, {"JWT": {"Providers": [{"Name": self.name()}]}}))
        return c.SetConfigEntry("service-intentions", self.name(), {"Sources": sources, **jwt})

    def key(self) -> c.Command:
        value = self.random.choice((self.text().encode(), f"{self.text()}\n".encode(), self.random.randbytes(3)))
        return c.KVSet(self.text(), value, self.random.choice((0, 0, 1, 2**64 - 1)))

    def access_rules(self) -> Iterator[c.Command]:
        policies = [self.id() for _ in range(3)]
        for number, id in enumerate(policies):
            rules = self.random.choice(("", 'acl = "read"', '\tkey "" {\r\n policy = "read" }\n\n', "# EOT\n"))
            datacenters = tuple(self.some(self.name))
            yield c.UpsertPolicy(Policy(id, f"policy-{number}", self.text(), rules, datacenters))
        for name in ("dev", "no", "1"):
            template = TemplatedPolicy("builtin/service", TemplateVariables(self.name()))
            role = Role(
                self.id(),
                name,
                self.random.choice(("", self.text())),
                tuple(self.random.sample(policies, self.random.randint(0, 2))),
                tuple(self.some(lambda: ServiceIdentity(self.name()))),
                tuple(self.some(lambda: NodeIdentity(self.name(), "dc1"))),
                templated_policies=self.random.choice(((), (template,), (TemplatedPolicy("builtin/dns"),))),
            )
            yield c.UpsertRole(role)
        yield c.DeletePolicy(policies[0])


def example_entries() -> dict[str, dict[str, Any]]:
    """Return a valid entry of every stored kind."""
    certificate = certificate_for("shop.example")
    examples = {kind: dict(KINDS[kind].editor.template) for kind in ("proxy-defaults", *stored_kinds())}
    examples["inline-certificate"] = {"Certificate": certificate.certificate, "PrivateKey": certificate.private_key}
    examples["acme-certificate"] |= {"TermsAgreed": True}
    examples["request-tests"] |= {"Until": "2020-01-01T00:00:00Z"}
    return examples


def configuration_log(seed: int) -> Iterator[c.Command]:
    """Write entries of all kinds, which often refer to each other, among intentions and deletions."""
    generator = Generator(seed, ("web", "gateway", NAMES[seed % len(NAMES)]))
    entries = example_entries()
    yield c.SetConfigEntry("proxy-defaults", "global", entries["proxy-defaults"])
    for _ in range(200):
        kind = generator.random.choice(list(entries))
        name = KINDS[kind].only_name or generator.name()
        varied = generator.value(type_info_of(KINDS[kind].schema), entries[kind])
        writes = (c.SetConfigEntry(kind, name, entries[kind]), c.SetConfigEntry(kind, name, varied))
        others = (c.DeleteConfigEntry(kind, name), generator.intention(), generator.intentions_entry())
        yield generator.random.choice((*writes, *writes, *others))
