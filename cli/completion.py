"""``lictor completion``: shell completion scripts, generated from the command declarations."""

from __future__ import annotations

from collections.abc import Mapping

from cli.errors import UsageError
from cli.flags import Args, Command, Commands, Flag
from cli.main import FAMILIES as ALL
from cli.main import load
from cli.output import say

Choice = tuple[str, str]
"""A completion candidate and its description."""

commands = Commands()


def choices(families: Mapping[str, Mapping[str, Command]]) -> dict[str, tuple[list[Choice], list[Flag]]]:
    """Return the subcommands and flags that can follow each command prefix, such as ``acl token``."""
    found: dict[str, tuple[list[Choice], list[Flag]]] = {"": ([(word, ALL[word][1]) for word in families], [])}
    for word, commands in families.items():
        found[word] = ([], [])
        for name, command in commands.items():
            parts = name.split()
            for length in range(1, len(parts)):
                before = " ".join(parts[:length])
                words = found.setdefault(before, ([], []))[0]
                if parts[length] not in [word for word, _ in words]:
                    words.append((parts[length], command.summary if length == len(parts) - 1 else ""))
            found.setdefault(name, ([], []))[1].extend(command.flags)
    return found


def bash(found: Mapping[str, tuple[list[Choice], list[Flag]]]) -> str:
    """Return the completion for bash."""
    words = "\n".join(f'    ["{key}/"]="{" ".join(word for word, _ in item[0])}"' for key, item in found.items())
    flags = "\n".join(
        f'    ["{key}/"]="{" ".join(f"-{flag.name}" for flag in item[1])}"' for key, item in found.items()
    )
    return f"""# bash completion for lictor
declare -gA _lictor_words=(
{words}
)
declare -gA _lictor_flags=(
{flags}
)
_lictor() {{
    local word key="" longer current="${{COMP_WORDS[COMP_CWORD]}}"
    for word in "${{COMP_WORDS[@]:1:COMP_CWORD-1}}"; do
        longer="${{key:+$key }}$word"
        [[ -v _lictor_words["$longer/"] ]] && key="$longer"
    done
    if [[ $current == -* ]]; then
        COMPREPLY=($(compgen -W "${{_lictor_flags["$key/"]}}" -- "$current"))
    else
        COMPREPLY=($(compgen -W "${{_lictor_words["$key/"]}}" -- "$current"))
    fi
}}
complete -o default -F _lictor lictor
"""


def _zsh_quoted(text: str) -> str:
    return "'" + text.replace("'", "'\\''") + "'"


def zsh(found: Mapping[str, tuple[list[Choice], list[Flag]]]) -> str:
    """Return the completion for zsh."""
    cases = []
    for key, (words, flags) in found.items():
        listed = " ".join(_zsh_quoted(f"{word}:{about}") for word, about in words)
        options = " ".join(_zsh_quoted(f"-{flag.name}:{flag.help}") for flag in flags)
        cases.append(f"        {_zsh_quoted(key)}) words_=({listed}); flags_=({options}) ;;")
    known = " ".join(_zsh_quoted(key) for key in found if key)
    return f"""#compdef lictor
_lictor() {{
    local word key="" longer
    local -a known words_ flags_
    known=({known})
    for word in "${{(@)words[2,CURRENT-1]}}"; do
        longer="${{key:+$key }}$word"
        (( ${{known[(Ie)$longer]}} )) && key="$longer"
    done
    case "$key" in
{chr(10).join(cases)}
    esac
    if [[ "$PREFIX" == -* ]]; then
        _describe -o 'flag' flags_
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


def fish(found: Mapping[str, tuple[list[Choice], list[Flag]]]) -> str:
    """Return the completion for fish."""
    known = " ".join(_fish_quoted(key) for key in found if key)
    lines = [
        "# fish completion for lictor",
        f"set -g __lictor_known {known}",
        "function __lictor_after",
        "    set -l key ''",
        "    for word in (commandline -opc)[2..]",
        '        set -l longer (string trim -- "$key $word")',
        '        contains -- "$longer" $__lictor_known; and set key "$longer"',
        "    end",
        '    test "$key" = "$argv[1]"',
        "end",
    ]
    for key, (words, flags) in found.items():
        when = f"complete -c lictor -n {_fish_quoted(f'__lictor_after {_fish_quoted(key)}')}"
        lines += [f"{when} -f -a {_fish_quoted(word)} -d {_fish_quoted(about)}" for word, about in words]
        lines += [
            f"{when}{'' if flag.switch else ' -r'} -o {flag.name} -d {_fish_quoted(flag.help)}" for flag in flags
        ]
    return "\n".join(lines) + "\n"


SHELLS = {"bash": bash, "zsh": zsh, "fish": fish}


@commands.add("completion", words="bash|zsh|fish", example="bash")
def completion(args: Args) -> None:
    """Print a shell completion script for commands and flags.

    bash: add  source <(lictor completion bash)  to ~/.bashrc
    zsh:  lictor completion zsh > a file named _lictor in a directory on $fpath
    fish: lictor completion fish > ~/.config/fish/completions/lictor.fish
    """
    shell = args.words[0].lower()
    if shell not in SHELLS:
        raise UsageError(f"lictor completion: unsupported shell {args.words[0]!r}; use one of {', '.join(SHELLS)}")
    say(SHELLS[shell](choices({word: load(word) for word in ALL})), end="")
