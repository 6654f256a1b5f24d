"""Links the two sides: checks them, makes Consul the owner of shared data, and has each trust the other's CA."""

from cli.commands.migrate.check import Findings, check_migration, has_mesh
from cli.commands.migrate.mirror import KEY_NOTICE
from cli.errors import CliError
from cli.terminal.output import Styled, echo, note, one_line
from node.migration.clusters import Consul, Lictor
from node.migration.mirror.trust import read_roots, trust_command
from raftstate.state.commands import StartMigration


def print_findings(findings: Findings) -> None:
    """Print the result of a check."""
    for text in dict.fromkeys(findings.differences):
        echo(Styled(f"Differs: {one_line(text)}", "yellow"))
    for text in dict.fromkeys(findings.blockers):
        echo(Styled(f"Blocks:  {one_line(text)}", "red"))


def link(consul: Consul, lictor: Lictor, *, after_start: bool) -> None:
    """Begin the migration, or update the addresses of one that has begun. Raises UserFacingError."""
    has_begun = lictor.status().migration is not None
    findings = Findings() if has_begun else check_migration(consul, lictor, after_start=after_start)
    migration = lictor.status().migration  # the same command on another server may have begun it during the check
    if migration is None:
        print_findings(findings)
        if findings.blockers:
            raise CliError(
                "the migration cannot start, so Consul is not linked. Correct that, and repeat this command"
            )
    else:
        consul.require_source_of(migration)
    trust = None
    if (migration is None or not migration.root_ids) and has_mesh(consul.api()):
        note(KEY_NOTICE)
        trust = trust_command(consul.api(), lictor, read_roots(consul.api()))
    lictor.write(StartMigration(consul.for_agents(), findings.own_objects))
    if trust is not None:
        lictor.write(trust)
