"""The warning of ``lictor snapshot restore`` about the ACL tokens that the snapshot lacks, and who uses them."""

import hashlib
from collections.abc import Collection, Iterable, Iterator
from typing import Any

import msgspec

from cli.api.client import Api
from cli.commands.members.host_tokens import token_owners
from cli.errors import UserFacingError
from cli.terminal.output import note, one_line
lazy from node.api.client.results import TokenRow, TokenUser
lazy from raftstate.model.rows.acl import ANONYMOUS_ID, Token

_EFFECTS = {
    "command": "this command's own token will stop working",
    "sidecar": "the sidecar of {Name} on {Node} will reject all inbound calls",
    "gateway": "the gateway {Name} on {Node} will get no more updates, and a terminating one will reject all calls",
    "agent": "the agent on {Node} will lose its {Name} token",
    "registration": "the agent on {Node} will be unable to register {Name} again",
}
_REMEDY = (
    "After the restore, give each a new token, or create the old one again: lictor acl token create -accessor ID "
    "-secret SECRET. A sidecar or gateway needs a restart or reload for a new token, and an agent needs `lictor acl "
    "set-agent-token`. See docs/tasks/backup-and-restore.md."
)


def warn_of_lost_tokens(api: Api, saved: Collection[Token]) -> None:
    """Print the warning, if there is one. Call this before the restore, which can delete the caller's token."""
    try:
        current = api.acl.tokens.all().fetch()
        msgspec.convert(current, list[dict[str, Any]])  # any other JSON must not prevent the restore
        of_hosts = token_owners(api)
    except UserFacingError, msgspec.ValidationError:
        return  # ACLs are disabled, or the restore will fail too
    hashes = {token.secret_hash for token in saved}
    accessors = {ANONYMOUS_ID, *(row.accessor_id for row in saved)}
    lost = {
        token["AccessorID"]: token
        for token in current
        if token["AccessorID"] not in accessors
        and token["AccessorID"] not in of_hosts  # a restore keeps these
        and hashlib.sha256(token.get("SecretID", "").encode()).hexdigest() not in hashes
    }
    if not lost:
        return
    try:
        usage = api.mesh.token_users().fetch()
    except UserFacingError:
        usage = {"Users": [], "Unknown": ["this cluster"]}
    own_id = _own_accessor_id(api)
    note(f"Warning: the snapshot lacks {len(lost)} of the current ACL tokens, so the restore deletes them:")
    for line in _lines(lost, [{"AccessorID": own_id, "Kind": "command", "Node": "", "Name": ""}, *usage["Users"]]):
        note(f"  {one_line(line)}")
    if usage["Unknown"]:
        note(f"Sidecars, gateways and agents of {one_line(', '.join(usage['Unknown']))} may use them too.")
    note(_REMEDY)
    if own_id in lost:
        note("If you hold no management token of the snapshot, see docs/tasks/acl.md#recover-access.")


def _own_accessor_id(api: Api) -> str:
    try:
        return str(api.acl.own_token().fetch()["AccessorID"])
    except UserFacingError:
        return ""


def _lines(lost: dict[str, TokenRow], users: Iterable[TokenUser]) -> Iterator[str]:
    """Yield a line for each user of a lost token, and then for each token that has no known user."""
    unused = dict(lost)
    for user in users:
        if (accessor_id := user["AccessorID"]) in lost and (effect := _EFFECTS.get(user["Kind"])):
            unused.pop(accessor_id, None)
            yield f"{accessor_id}: {effect.format_map(user)}"
    for accessor_id, token in unused.items():
        names = [row["ServiceName"] for row in token.get("ServiceIdentities") or ()]
        names += [row["NodeName"] for row in token.get("NodeIdentities") or ()]
        label = ", ".join(filter(None, (token["Description"], *names)))
        yield f"{accessor_id}: no known user" + (f" ({label})" if label else "")
