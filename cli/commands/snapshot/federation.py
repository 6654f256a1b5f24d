"""Warnings of ``lictor snapshot restore`` about the parts of a snapshot that do not take effect in a federation."""

from cli.api.client import Api
from cli.commands.operator.federation import replication_source
from cli.errors import UserFacingError
from cli.terminal.output import note, one_line


def warn_after_restore(api: Api, source_before: str | None, *, has_links: bool) -> None:
    """Print the warnings. ``source_before`` is the fallback, because a restore can delete the caller's token."""
    source = replication_source(api)
    if source := source_before if source is None else source:
        note(
            f"Warning: this datacenter replicates from {one_line(source)}, which overwrites the restored policies, "
            "roles, global tokens, configuration entries and intentions once it is reachable. `lictor operator "
            "federation discarded` lists the overwritten ones. To roll them back everywhere, restore a snapshot in "
            "the primary."
        )
    if has_links and _has_no_links(api):
        note(
            "Warning: the snapshot's links to other datacenters were not restored. If this cluster replaces a lost "
            "datacenter, run `lictor force-leave -wan NAME` in another one, then `lictor join -wan ADDRESS` here."
            " Without a shared key, add -join-token-file with a join token from there."
        )


def _has_no_links(api: Api) -> bool:
    try:
        return len(api.catalog.datacenters().fetch()) < 2
    except UserFacingError:
        return True
