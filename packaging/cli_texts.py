"""Generate man pages and shell completion scripts from the command declarations.

python packaging/cli_texts.py FOLDER      # FOLDER gets man1/*.1, lictor.bash, _lictor (zsh) and lictor.fish
"""

import sys
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from cli.command_table import TOP_LEVEL_COMMANDS, load
from cli.commands.completion.command import bash, choices, fish, zsh
from cli.errors import EXIT_CODES
from cli.terminal.flags import Command
from node.version import LICTOR_VERSION


def _roff(text: str) -> str:
    escaped = text.replace("\\", "\\e").replace("-", "\\-")
    return "\n".join("\\&" + line if line.startswith((".", "'")) else line for line in escaped.split("\n"))


def _flags(command: Command) -> Iterator[str]:
    for flag in command.flags:
        value = "" if flag.switch else f" \\fI{_roff(flag.value)}\\fR"
        yield f".TP\n\\fB\\-{_roff(flag.name)}\\fR{value}\n{_roff(flag.help)}{' (required)' if flag.required else ''}"


def man_page(word: str, subcommands: Mapping[str, Command]) -> str:
    """Return the manual page of a top-level command."""
    name = f"lictor-{word}"
    lines = [
        f'.TH {name.upper()} 1 "" "Lictor {LICTOR_VERSION}" "Lictor"',
        f".SH NAME\n{_roff(name)} \\- {_roff(TOP_LEVEL_COMMANDS[word].summary)}",
        ".SH COMMANDS",
    ]
    for full, command in subcommands.items():
        rest = " [\\-\\- CMD ARGS]" if command.rest else ""
        lines.append(f".SS lictor {_roff(full)} [flags] {_roff(command.arguments)}{rest}".rstrip())
        lines.append(_roff(command.summary))
        if command.example:
            lines.append(f".PP\n.nf\nlictor {_roff(full)} {_roff(command.example)}\n.fi")
        if command.details:
            lines.append(f".PP\n.nf\n{_roff(command.details.strip(chr(10)))}\n.fi")
        lines += _flags(command)
    return "\n".join([*lines, ".SH SEE ALSO\n.BR lictor (1)", ""])


def overview_page(top_level: Iterable[str]) -> str:
    """Return the manual page of ``lictor`` itself."""
    lines = [
        f'.TH LICTOR 1 "" "Lictor {LICTOR_VERSION}" "Lictor"',
        ".SH NAME\nlictor \\- service mesh and service registry",
        ".SH SYNOPSIS\n.B lictor\n.I COMMAND\n[flags]",
        ".SH DESCRIPTION\nRuns the servers, agents and sidecars of a service mesh, and the commands for them.",
        "Write flags as \\-name VALUE, \\-name=VALUE or \\-\\-name VALUE.",
        ".SH COMMANDS",
        *(f".TP\n.BR lictor\\-{_roff(word)} (1)\n{_roff(TOP_LEVEL_COMMANDS[word].summary)}" for word in top_level),
        ".SH ENVIRONMENT",
        ".TP\n.B LICTOR_HTTP_ADDR, CONSUL_HTTP_ADDR\nThe agent's address: HOST:PORT, a URL, or unix:///PATH.",
        ".TP\n.B LICTOR_HTTP_TOKEN, CONSUL_HTTP_TOKEN\nThe ACL token.",
        ".SH FILES",
        ".TP\n.B /usr/share/doc/lictor/docs\nThe manual, whose pages error messages cite. Start with README.md.",
        ".SH EXIT STATUS",
        *(f".TP\n.B {code}\n{meaning}" for code, meaning in EXIT_CODES.items()),
        "",
    ]
    return "\n".join(lines)


def write(folder: Path) -> None:
    """Write all files below `folder`."""
    top_level = {word: load(word) for word in TOP_LEVEL_COMMANDS}
    pages = folder / "man1"
    pages.mkdir(parents=True, exist_ok=True)
    (pages / "lictor.1").write_text(overview_page(top_level))
    for word, subcommands in top_level.items():
        (pages / f"lictor-{word}.1").write_text(man_page(word, subcommands))
    found = choices(top_level)
    for name, text in (("lictor.bash", bash(found)), ("_lictor", zsh(found)), ("lictor.fish", fish(found))):
        (folder / name).write_text(text)


if __name__ == "__main__":
    write(Path(sys.argv[1]))
