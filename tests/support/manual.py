"""The manual's location, and the pages that have moved."""

from __future__ import annotations

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
MOVED = {
    DOCS / f"{name}.md"
    for name in (
        "reference/caller-address",
        "reference/kubernetes",
        "reference/kubernetes-routing",
        "tasks/acl-replication",
        "tasks/ca-rotation",
        "tasks/direct-addresses",
        "tasks/joining",
        "tasks/mesh-gateways",
    )
}
"""Former pages whose paths a release prints. Each has only a link to the new place."""
