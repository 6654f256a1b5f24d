"""Compare the built-in proxy, Envoy and the manual's rules. Exits with 1 if they differ.

python -m tests.support.proxy_comparison --seeds 500           # new seeds
python -m tests.support.proxy_comparison --only 7 12 -v        # these seeds, with their entries
python -m tests.support.proxy_comparison --release instead     # the last release's proxies
python -m tests.support.proxy_comparison --release beside      # changes since the last release
"""

import argparse
import json
import secrets
import signal
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from tests.support.nodes.agent_process import LICTOR
from tests.support.nodes.released import command, released
from tests.support.plugins.isolation import isolate
from tests.support.proxy_comparison.compare import Comparison
from tests.support.proxy_comparison.mesh import paired_mesh
from tests.support.proxy_comparison.releases import ReleaseComparison
from tests.support.proxy_comparison.scenario import Scenario, protocol_of
from tests.tiers.results import add_failure


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=50, help="how many")
    parser.add_argument("--start", type=int, default=secrets.randbelow(10**9), help="the first seed; default: random")
    parser.add_argument("--only", type=int, nargs="+", metavar="SEED")
    parser.add_argument("--default-allow", action="store_true", help="allow calls that no intention covers")
    parser.add_argument("--release", choices=("instead", "beside"))
    parser.add_argument("-v", "--verbose", action="store_true")
    parser.add_argument("--failures", type=Path, help="add each seed that shows a difference to this list")
    args = parser.parse_args()
    programs = [] if args.release == "instead" else [list(LICTOR)]
    if args.release:
        programs.append(command(released(), "-m", "cli"))
    isolate()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    home = Path(tempfile.mkdtemp(prefix="proxy-comparison-"))
    print(f"the logs are in {home}", flush=True)
    seeds = args.only or range(args.start, args.start + args.seeds)
    failures = 0
    with ExitStack() as stack:
        meshes = [
            paired_mesh(home / str(n), item, default_allow=args.default_allow) for n, item in enumerate(programs)
        ]
        kind = ReleaseComparison if args.release == "beside" else Comparison
        comparison = kind(*map(stack.enter_context, meshes))
        for done, seed in enumerate(sorted(seeds, key=protocol_of), 1):
            if args.verbose:
                print(*map(json.dumps, Scenario(seed).entries), Scenario(seed).health, sep="\n")
            if found := comparison.differences(seed):
                failures += 1
                add_failure(args.failures, f"seed {seed}")
                print(f"seed {seed} ({protocol_of(seed)})", *found, sep="\n  ", flush=True)
            if done % 25 == 0:
                print(f"{done} of {len(seeds)} seeds", flush=True)
    for name, count in sorted(comparison.counts.items()):
        print(f"{count:7} {name}")
    print(f"{failures} of {len(seeds)} seeds from {seeds[0]} show a difference")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
