"""``lictor completion``: shell completion scripts, generated from the command declarations."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field

from cli.command_table import TOP_LEVEL_COMMANDS as ALL
from cli.command_table import load
from cli.errors import UsageError
from cli.terminal.flags import Args, Command, Commands, Flag
from cli.terminal.output import echo
lazy from cli.commands.completion.names import names_for

Choice = tuple[str, str]
"""A completion candidate and its description."""
_SERVICE = re.compile(r"\b(?:SERVICE|SOURCE|DESTINATION)\b")
"""The placeholders, in a command's usage, that stand for a service name."""

commands = Commands()


@dataclass
class Completions:
    """The subcommands and flags that can follow a command prefix."""

    words: list[Choice] = field(default_factory=list)
    flags: list[Flag] = field(default_factory=list)
    takes_names: bool = False
    """Whether the command's positional arguments are names of services, or of a local cluster's processes."""
    takes_entries: bool = False
    """Whether ``-name`` selects a configuration entry."""

    @property
    def value_flags(self) -> dict[str, bool]:
        """For each flag that takes a value, whether the value is a name that can be completed."""
        named = {("service", "NAME"), *([("name", "NAME")] if self.takes_entries else [])}
        return {
            flag.name: bool(_SERVICE.fullmatch(flag.value)) or (flag.name, flag.value) in named
            for flag in self.flags
            if not flag.switch
        }


def choices(top_level: Mapping[str, Mapping[str, Command]]) -> dict[str, Completions]:
    """Return the subcommands and flags that can follow each command prefix, such as ``acl token``."""
    completions: dict[str, Completions] = {"": Completions([(word, ALL[word].summary) for word in top_level])}
    for word, commands in top_level.items():
        completions[word] = Completions()
        for name, command in commands.items():
            parts = name.split()
            for length in range(1, len(parts)):
                prefix = " ".join(parts[:length])
                words = completions.setdefault(prefix, Completions()).words
                if parts[length] not in [word for word, _ in words]:
                    words.append((parts[length], command.summary if length == len(parts) - 1 else ""))
            completions.setdefault(name, Completions()).flags.extend(command.flags)
            completions[name].takes_names = bool(_SERVICE.search(command.arguments)) or (
                word == "cluster" and command.arguments.strip("[…]") in ("NAME", "NODE")
            )
            completions[name].takes_entries = word == "config"
    return completions


def _name_positions(completions: Mapping[str, Completions]) -> dict[str, str]:
    """Return where names are offered (``yes``), and the exceptions (``no``).

    A key is ``COMMAND/`` for positional arguments, or ``COMMAND/-FLAG`` for the value of a flag.
    """
    positions = {f"{key}/": "yes" for key, item in completions.items() if item.takes_names}
    for key, item in completions.items():
        for flag, is_name in item.value_flags.items():
            if is_name or item.takes_names:
                positions[f"{key}/-{flag}"] = "yes" if is_name else "no"
    return positions


def bash(completions: Mapping[str, Completions]) -> str:
    """Return the completion for bash."""
    words = "\n".join(
        f'    ["{key}/"]="{" ".join(word for word, _ in item.words)}"' for key, item in completions.items()
    )
    flags = "\n".join(
        f'    ["{key}/"]="{" ".join(f"-{flag.name}" for flag in item.flags)}"' for key, item in completions.items()
    )
    services = "\n".join(f'    ["{key}"]={value}' for key, value in _name_positions(completions).items())
    return f"""# bash completion for lictor
declare -gA _lictor_words=(
{words}
)
declare -gA _lictor_flags=(
{flags}
)
declare -gA _lictor_names=(
{services}
)
_lictor() {{
    local word key="" longer current="${{COMP_WORDS[COMP_CWORD]}}" previous="${{COMP_WORDS[COMP_CWORD-1]}}"
    [[ $previous == = ]] && previous="${{COMP_WORDS[COMP_CWORD-2]}}"
    previous="${{previous/#--/-}}"
    [[ $previous =~ ^-[a-z-]+$ ]] || previous=""
    for word in "${{COMP_WORDS[@]:1:COMP_CWORD-1}}"; do
        longer="${{key:+$key }}$word"
        [[ -v _lictor_words["$longer/"] ]] && key="$longer"
    done
    if [[ $current == -* ]]; then
        COMPREPLY=($(compgen -W "${{_lictor_flags["$key/"]}}" -- "$current"))
    else
        local offered="${{_lictor_words["$key/"]}}" line="${{COMP_LINE:-${{COMP_WORDS[*]}}}}"
        if [[ ${{_lictor_names["$key/$previous"]:-${{_lictor_names["$key/"]-}}}} == yes ]]; then
            offered+=" $(lictor completion names "$line" 2>/dev/null)"
        fi
        COMPREPLY=($(compgen -W "$offered" -- "$current"))
    fi
}}
complete -o default -F _lictor lictor
"""


def _zsh_quoted(text: str) -> str:
    return "'" + text.replace("'", "'\\''") + "'"


def zsh(completions: Mapping[str, Completions]) -> str:
    """Return the completion for zsh."""
    cases = []
    for key, item in completions.items():
        subcommands = " ".join(_zsh_quoted(f"{word}:{description}") for word, description in item.words)
        options = " ".join(_zsh_quoted(f"-{flag.name}:{flag.help}") for flag in item.flags)
        cases.append(f"        {_zsh_quoted(key)}) words_=({subcommands}); flags_=({options}) ;;")
    prefixes = " ".join(_zsh_quoted(key) for key in completions if key)
    services = " ".join(f"{_zsh_quoted(key)} {value}" for key, value in _name_positions(completions).items())
    return f"""#compdef lictor
_lictor() {{
    local word key="" longer
    local -a known words_ flags_ names
    local -A services
    services=({services})
    known=({prefixes})
    for word in "${{(@)words[2,CURRENT-1]}}"; do
        longer="${{key:+$key }}$word"
        (( ${{known[(Ie)$longer]}} )) && key="$longer"
    done
    case "$key" in
{chr(10).join(cases)}
    esac
    local value="$key/${{words[CURRENT-1]/#--/-}}" argument="$key/"
    if [[ "$PREFIX" != -* && "${{services[$value]:-${{services[$argument]}}}}" == yes ]]; then
        names=($(lictor completion names "${{words[*]}}" 2>/dev/null))
    fi
    if [[ "$PREFIX" == -* ]]; then
        _describe -o 'flag' flags_
    elif (( $#names )); then
        _describe 'name' names || _files
    elif (( $#words_ )); then
        _describe 'command' words_
    else
        _files
    fi
}}
_lictor "$@"
"""


def _fish_quoted(text: str) -> str:
    return "'" + text.replace("\\", "\\\\").replace("'", "\\'") + "'"


def fish(completions: Mapping[str, Completions]) -> str:
    """Return the completion for fish."""
    prefixes = " ".join(_fish_quoted(key) for key in completions if key)
    lines = [
        "# fish completion for lictor",
        f"set -g __lictor_known {prefixes}",
        "function __lictor_after",
        "    set -l key ''",
        "    for word in (commandline -opc)[2..]",
        '        set -l longer (string trim -- "$key $word")',
        '        contains -- "$longer" $__lictor_known; and set key "$longer"',
        "    end",
        '    test "$key" = "$argv[1]"',
        "end",
        "function __lictor_names",
        "    lictor completion names (commandline -p | string collect) 2>/dev/null",
        "end",
    ]
    services = "-f -a '(__lictor_names)'"
    for key, item in completions.items():
        condition = f"complete -c lictor -n {_fish_quoted(f'__lictor_after {_fish_quoted(key)}')}"
        lines += [
            f"{condition} -f -a {_fish_quoted(word)} -d {_fish_quoted(description)}"
            for word, description in item.words
        ]
        lines += [f"{condition} {services}"] if item.takes_names else []
        for flag in item.flags:
            if flag.switch:
                value = ""
            elif item.value_flags[flag.name]:
                value = f" -r {services}"
            else:
                value = " -r"
            lines.append(f"{condition}{value} -o {flag.name} -d {_fish_quoted(flag.help)}")
    return "\n".join(lines) + "\n"


SHELLS = {"bash": bash, "zsh": zsh, "fish": fish}


@commands.add("completion", arguments="bash|zsh|fish", example="bash")
def completion(args: Args) -> None:
    """Print a shell completion script for commands, flags and names.

    bash: add  source <(lictor completion bash)  to ~/.bashrc
    zsh:  lictor completion zsh > a file named _lictor in a directory on $fpath
    fish: lictor completion fish > ~/.config/fish/completions/lictor.fish

    The names of services and configuration entries come from the agent that the command would use. If it does not
    respond within a second, none are offered.
    """
    shell = args.positional[0].lower()
    if shell not in SHELLS:
        raise UsageError(
            f"lictor completion: unsupported shell {args.positional[0]!r}; use one of {', '.join(SHELLS)}"
        )
    echo(SHELLS[shell](choices({word: load(word) for word in ALL})), end="")


@commands.add("completion names", arguments="[LINE]", example="'lictor why -http-addr 10.0.0.11:8500'")
def names(args: Args) -> None:
    """Print the names to offer for a partial command line. The completion scripts call this."""
    for name in names_for(" ".join(args.positional)):
        echo(name)
