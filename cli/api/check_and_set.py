"""Check-and-set: the flags ``-cas`` and ``-modify-index`` of every command that offers it."""

from cli.errors import CliError, UsageError
from cli.terminal.flags import Args, Flag, whole_number


def cas_flags(what: str) -> tuple[Flag, Flag]:
    """Return the two flags; ``what`` names the thing that is written, such as ``key``."""
    return (
        Flag(
            "cas",
            f"check-and-set: only if the {what}'s ModifyIndex is still -modify-index",
            switch=True,
            required_by=("modify-index",),
        ),
        Flag(
            "modify-index",
            f"the index for -cas; 0 (default) requires that the {what} does not exist",
            "INDEX",
            parse=whole_number,
            required_by=("cas",),
        ),
    )


def cas_params(args: Args) -> dict[str, str]:
    """Return the request's parameters. Raises :class:`UsageError` for an index without ``-cas``."""
    if args.boolean("cas"):
        return {"cas": str(args.number("modify-index"))}
    if args.given("modify-index"):
        raise UsageError("-modify-index requires -cas: add -cas, or remove -modify-index")
    return {}


def require_cas_success(args: Args, succeeded: object, name: str, verb: str) -> None:
    """Raise UserFacingError when the index did not match. ``verb`` is "written" or "deleted"."""
    if not succeeded:
        raise CliError(f"{name} was not {verb}: its ModifyIndex is not {args.number('modify-index')}")
