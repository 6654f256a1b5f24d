"""A token sees each row of the mesh's traffic only with every permission for it."""

import asyncio
from itertools import product
from types import SimpleNamespace
from typing import Any

from node.api.http.acl.filtered_context import FilteredTraffic
from node.backend.acl.reading import Reader
from node.backend.acl.tokens import principal_of
from raftstate.acl import WRITE
from raftstate.model.rows.acl import Grants

SIDECAR = {"Node": "n", "Service": "web", "LeftOut": [], "Observations": None, "Dependencies": None}
ROWS = [
    ("Pairs", {"Source": "web@dc2", "Destination": "db"}, "web db"),
    ("Sidecars", SIDECAR, "n web"),
    ("Silent", "n", "n"),
    ("Egress", {"Source": "web"}, "web"),
    ("Latencies", {"Service": "web"}, "web"),
    ("KubernetesServices", {"Name": "web"}, "web"),
    ("DeniedLookups", {}, "n m web db"),
    ("FailingJobs", {"Node": "n"}, "n"),
    ("Processes", {"Node": "n", "Process": {"Service": "web"}}, "n web"),
    ("LossyLinks", {"Node": "n", "Server": "m"}, "n m"),
    ("TrustingNodes", "n", "n"),
    ("ExpiringTokens", {"Node": "n", "Service": "web"}, "n web"),
    ("ExpiringTokens", {"Node": "n", "Service": ""}, "n"),
    ("UnappliedSettings", {"Node": "n"}, "n"),
    ("DifferingSettings", {"Node": "n"}, "n"),
]
"""A section, one of its rows, and the names that the row reveals."""
DENIALS = {
    **{name: f'node "{name}" {{ policy = "deny" }}' for name in ("n", "m")},
    **{name: f'service "{name}" {{ policy = "deny" }}' for name in ("web", "db")},
    "mesh": 'mesh = "deny"',
    "": "",
}


async def read(section: str, row: Any, hidden: str) -> tuple[list, bool]:
    """Read with a token that loses one permission during the wait."""
    before, after = (principal_of(Grants("id", rules=(DENIALS[name],)), WRITE) for name in ("", hidden))
    value = {"Pairs": [], "Sidecars": [], "Silent": [], section: [row]}
    source = SimpleNamespace(read=lambda *_: asyncio.sleep(0, (1, value)))
    traffic = FilteredTraffic(source, Reader(before, lambda: asyncio.sleep(0, after)))
    _, visible = await traffic.read(1, 10)
    return visible[section], traffic.filtered


async def test_a_row_is_hidden_with_any_name_that_it_reveals() -> None:
    for (section, row, names), hidden in product(ROWS, DENIALS):
        expected = ([], True) if hidden in names.split() else ([row], False)
        assert await read(section, row, hidden) == expected, (section, hidden)


async def test_a_sidecars_details_name_nothing_hidden() -> None:
    ejected = {"Service": "db", "Node": "m"}
    row = SIDECAR | {"LeftOut": [ejected], "Observations": "any name"}
    assert await read("Sidecars", row, "") == ([row], False)
    for hidden, left_out in {"mesh": [ejected], "m": [ejected | {"Node": ""}], "db": []}.items():
        assert await read("Sidecars", row, hidden) == ([SIDECAR | {"LeftOut": left_out}], False)
