"""The examples in the manual work against a real cluster."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.nodes.processes import ROOT, Mesh, cleaned

DOCS = ROOT / "docs"
EXAMPLE = re.compile(
    r"^```hcl\n(?P<entry>Kind .*?)^```$"
    r"|^```hcl\n(?P<file>ConfigEntries .*?)^```$"
    r"|^lictor apply -f - <<'?END'?\n(?P<heredoc>.*?)^END$",
    re.MULTILINE | re.DOTALL,
)
EXAMPLE_COUNTS = {
    "concepts/sidecars.md": 1,
    "reference/traffic-management.md": 1,
    "tasks/authentication.md": 2,
    "tasks/circuit-breaking.md": 4,
    "tasks/egress.md": 3,
    "tasks/fault-injection.md": 3,
    "tasks/intentions.md": 2,
    "tasks/traffic-routing.md": 6,
}
"""The minimum number of configuration examples on each page, so that a change of markup cannot hide them."""
EXAMPLES_END = {
    "tasks/authentication.md": "## Forward authentication",  # the rest needs an authorization server
    "tasks/egress.md": "## Allow only known hosts",  # the rest replaces the shared cluster's mesh entry
}
"""The heading from which a page's examples are not written."""
DEPENDENT_KINDS = (
    "request-tests",
    "request-limits",
    "http-route",
    "api-gateway",
    "terminating-gateway",
    "service-intentions",
)
"""Kinds that `cleaned` leaves behind, and that depend on entries which it deletes."""


@pytest.fixture
def empty(lictor: Mesh) -> Iterator[Mesh]:
    """A cluster without the configuration of other pages: each page must work on its own."""
    with cleaned(lictor):
        yield lictor
        for kind in DEPENDENT_KINDS:
            for entry in lictor.api().get(f"/v1/config/{kind}").json():
                lictor.api().write("DELETE", f"/v1/config/{kind}/{entry['Name']}")


def write_examples(mesh: Mesh, page: str, directory: Path, *apply_flags: str) -> int:
    """Write a page's configuration examples in order, and return their number."""
    text = (DOCS / page).read_text()
    if page in EXAMPLES_END:
        text = text[: text.index(EXAMPLES_END[page])]
    examples = list(EXAMPLE.finditer(text))
    file = directory / "example.hcl"
    for example in examples:
        file.write_text(example["entry"] or example["file"] or example["heredoc"])
        command = ("config", "write") if example["entry"] else ("apply", *apply_flags, "-f")
        mesh.lictor(*command, str(file), host=0)
    return len(examples)


@pytest.mark.parametrize("page", EXAMPLE_COUNTS)
def test_the_configuration_examples_are_accepted(empty: Mesh, page: str, tmp_path: Path) -> None:
    assert write_examples(empty, page, tmp_path) >= EXAMPLE_COUNTS[page]


def test_the_acme_examples_compile_to_a_plan(empty: Mesh, tmp_path: Path) -> None:
    """A dry run, because writing them would order a certificate from Let's Encrypt."""
    assert write_examples(empty, "tasks/automatic-https.md", tmp_path, "-dry-run") == 2
    assert empty.api().get("/v1/config/acme-certificate").json() == []


def test_the_routing_examples_form_one_chain(empty: Mesh, tmp_path: Path) -> None:
    write_examples(empty, "tasks/traffic-routing.md", tmp_path)
    chain = empty.api().get("/v1/discovery-chain/orders").json()["Chain"]
    assert {node["Type"] for node in chain["Nodes"].values()} == {"router", "splitter", "resolver"}
    assert {target["Service"] for target in chain["Targets"].values()} == {"orders", "orders-backup"}


@pytest.mark.parametrize("page", ["tasks/intentions.md", "tasks/config-as-code.md"])
def test_the_opening_commands_succeed(empty: Mesh, page: str, tmp_path: Path) -> None:
    script = re.findall(r"^```sh\n(.*?)^```$", (DOCS / page).read_text(), re.MULTILINE | re.DOTALL)[0]
    done = subprocess.run(
        ["sh", "-ec", script], env=empty.environment(), cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
