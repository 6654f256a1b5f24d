"""Score the load balancer in simulated fleets, beside round robin and least request.

    python -m benchmarks.proxy.fleets [--seeds 3000] [--start 830000000] [--mix usual|harder]

The fleets are those of ``python -m tests.simulation.fleet``. Time is virtual, so the machine's load does not matter.
"""

import argparse

from benchmarks.support import results
from tests.simulation.fleet import clock
from tests.simulation.fleet.cases import MIXES, Fleet, generate
from tests.simulation.fleet.scoreboard import Scoreboard
from tests.simulation.fleet.search import confirmed

PROGRESS_SEEDS = 500


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3000)
    parser.add_argument("--start", type=int, default=830_000_000)
    parser.add_argument("--mix", choices=MIXES, default="usual")
    results.add_option(parser)
    options = parser.parse_args()
    clock.install()
    scoreboard = Scoreboard()
    for count, seed in enumerate(range(options.start, options.start + options.seeds), 1):
        case = generate(seed, MIXES[options.mix])
        if isinstance(case, Fleet):
            scoreboard.add(seed, confirmed(case, seed))
        if count % PROGRESS_SEEDS == 0:
            print(f"{count} of {options.seeds} seeds", flush=True)
    print(*scoreboard.lines(), sep="\n")
    results.save(options.result, {row: {options.mix: value} for row, value in scoreboard.figures().items()})


if __name__ == "__main__":
    main()
