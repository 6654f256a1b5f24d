"""Reads which ACL tokens were issued to hosts."""

from __future__ import annotations

from cli.api.client import Api
from cli.errors import Rejected
from raftstate.model.reason_codes import UNSUPPORTED


def token_owners(api: Api) -> dict[str, str]:
    """Return the node of each host's token, by accessor ID. Raises UserFacingError."""
    from raftstate.model.rows.hosts import described_owner

    try:
        return api.hosts.token_owners().fetch()
    except Rejected as error:
        if error.status != 404 and error.reason != UNSUPPORTED:
            raise
    rows = api.acl.tokens.all().fetch()  # the cluster runs 0.5.0
    owners = {row["AccessorID"]: described_owner(row["Description"]) for row in rows}
    return {accessor_id: node for accessor_id, node in owners.items() if node}
