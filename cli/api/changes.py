"""Reports whether a command has changed anything, for tools such as Ansible."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout

from cli.api.client import Api
from cli.errors import CliError, UserFacingError
from cli.terminal.flags import Args, Flag
from cli.terminal.output import called_as_consul, echo, print_json
from node.api.client.subject import Read

JSON_FLAG = Flag("json", 'print {"Changed": BOOLEAN}, and all other output to standard error', switch=True)


class AlreadyAbsent(CliError):
    """There is nothing to delete. With ``-json``, that is a result instead of an error."""


class Report:
    """What a block tells `reporting`."""

    is_changed = True


@contextmanager
def reporting(args: Args) -> Iterator[Report]:
    """Report that the block has changed something, unless it says otherwise."""
    report = Report()
    if not args.boolean("json"):
        yield report
        if not report.is_changed and not called_as_consul():
            echo("No changes")
        return
    with redirect_stdout(sys.stderr):
        try:
            yield report
        except AlreadyAbsent as error:
            echo(str(error))
            report.is_changed = False
    print_json({"Changed": report.is_changed})


@contextmanager
def reporting_changes(args: Args, state: Callable[[], object]) -> Iterator[None]:
    """Report whether ``state`` returns the same before and after the block."""
    with reporting(args) as report:
        if called_as_consul() and not args.boolean("json"):  # nothing is reported, so nothing is read
            yield
            return
        before = state()
        yield
        report.is_changed = state() != before


def stored(api: Api, read_of: Callable[[Api], Read[object]]) -> object:
    """Return the response to a read, as a state for `reporting_changes`.

    A read that fails, or that ACLs filter, equals nothing else. The command then goes on, and reports a change.
    """
    try:
        response = read_of(api.copy_with(wait_s=0.0)).send(accepted=(404,))
    except UserFacingError:
        return object()
    if response.is_filtered:
        return object()
    return response.body if response.status == 200 else None
