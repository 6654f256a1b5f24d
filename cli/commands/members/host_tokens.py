"""Reads which ACL tokens were issued to hosts."""

from cli.api.client import Api
from cli.errors import Rejected
from raftstate.model.reason_codes import UNSUPPORTED


def token_owners(api: Api) -> dict[str, str]:
    """Return the node of each host's token, by accessor ID. Raises UserFacingError."""
    try:
        return api.hosts.token_owners().fetch()
    except Rejected as error:
        if error.status != 404 and error.reason != UNSUPPORTED:
            raise
    return {}  # Consul issues none
