"""``lictor why`` prints recent changes once, with the undo command after the one that it reverts."""

from types import SimpleNamespace

from cli.commands.observe.why import _print_changes


def test_the_undo_command_follows_the_first_change(capsys):
    result = {"Changes": ["denied", "older"], "UndoID": "8-5f3a9c1e", "UndoObject": "intention/web/api"}
    _print_changes(SimpleNamespace(given=lambda flag: False), [result, {"Changes": ["older"]}, {}])
    assert capsys.readouterr().out.splitlines() == [
        "Recent change: denied",
        "To undo it: lictor undo 8-5f3a9c1e intention/web/api",
        "Recent change: older",
    ]
