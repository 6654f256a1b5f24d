"""Which parts of the files ``lictor intentions simulate`` judges."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from cli.terminal.output import name_list

if TYPE_CHECKING:  # a slow import that the other intentions commands do not need
    from node.api.desired_state.plan import Change
    from node.api.desired_state.rows import Row

JUDGED_FIELDS = {
    "proxy-defaults": {"Meta"},
    "service-defaults": {"Meta", "Destination"},
    "mesh": {"Meta", "TransparentProxy", "HTTP"},
    "terminating-gateway": {"Meta", "Services"},
    "api-gateway": {"Meta"},
    "ingress-gateway": {"Meta"},
    "http-route": {"Meta", "Parents", "Hostnames"},
    "tcp-route": {"Meta", "Parents", "Services"},
    "service-router": {"Meta", "Routes"},
    "service-splitter": {"Meta", "Splits"},
    "service-resolver": {"Meta", "Redirect", "Failover", "Subsets", "DefaultSubset"},
    "jwt-provider": {"Meta", "JSONWebKeySet", "Issuer", "Audiences", "Locations", "ClockSkewSeconds"},
}
"""By kind of entry. The fields in `_PARTS` are judged only in part, so they are not listed."""
_PARTS = {
    "Protocol": "whether the application speaks this Protocol",
    "Listeners": "TLS, JWTs and limits in Listeners",
    "Rules": "the filters in Rules that reject or redirect requests",
}


def unjudged(entry_changes: Iterable[Change], other_rows: Iterable[Row]) -> list[str]:
    """Describe the changes of entries that a prediction does not cover, and the rows that are not entries."""
    texts = []
    for change in entry_changes:
        row = change.row
        old, new = (side.fields if side else {} for side in (change.before, change.after))
        fields = {name for name in (*old, *new) if old.get(name) != new.get(name)}
        if row.kind not in JUDGED_FIELDS:
            texts.append(f"{row.kind} {row.name}")
        elif rest := sorted(fields - JUDGED_FIELDS[row.kind]):
            texts.append(f"{row.kind} {row.name} ({', '.join(_PARTS.get(name, name) for name in rest)})")
    names: dict[str, list[str]] = {}
    for row in other_rows:
        names.setdefault(row.kind, []).append(row.name)
    return [*texts, *(f"{kind} {name_list(items)}" for kind, items in names.items())]
