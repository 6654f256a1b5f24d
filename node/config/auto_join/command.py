"""``exec=COMMAND``: runs a program that prints addresses.

Its arguments and its standard error may contain credentials, so neither is logged.
"""

from collections.abc import Mapping, Sequence

from node.config.auto_join.errors import AutoJoinError
from node.host.process_group import run_in_group

TIMEOUT_S = 30.0
OUTPUT_BYTES_MAX = 64 * 1024


async def addresses(command: Sequence[str], environment: Mapping[str, str]) -> list[str]:
    """Run a command without a shell, and return the words that it prints. Raises AutoJoinError."""
    output = bytearray()

    def collect(chunk: bytes) -> None:
        output.extend(chunk)
        if len(output) > OUTPUT_BYTES_MAX:
            raise AutoJoinError(f"the command printed more than {OUTPUT_BYTES_MAX} bytes, and was killed")

    try:
        code = await run_in_group(command, TIMEOUT_S, on_output=collect, environment=environment)
    except TimeoutError:
        raise AutoJoinError(f"the command did not finish within {TIMEOUT_S:g} s, and was killed") from None
    except OSError as error:
        raise AutoJoinError(f"cannot run the command: {error.strerror}") from None
    if code:
        raise AutoJoinError(f"the command exited with status {code}: run it as the agent's user to see its errors")
    return output.decode(errors="replace").split()
