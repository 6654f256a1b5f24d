"""Compare generated transfers, made directly and through Lictor.

python -m tests.property.transfers --seeds 5000             # new seeds
python -m tests.property.transfers --seeds 500 --envoy      # with Envoy as one proxy, or both
python -m tests.property.transfers --seeds 1 --start 7 -v   # one seed, with its case and the proxies' log
"""

import argparse
import logging
import secrets
import sys
from contextlib import nullcontext
from pprint import pprint

from tests.property.transfers.cases import ENVOY_ROUTES, ROUTES, generate
from tests.property.transfers.compare import differences
from tests.property.transfers.envoy import running_envoy
from tests.property.transfers.paths import CA
from tests.support.plugins.isolation import isolate


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=1000, help="how many")
    parser.add_argument("--start", type=int, default=secrets.randbelow(10**9), help="the first seed; default: random")
    parser.add_argument("--envoy", action="store_true")
    parser.add_argument("-v", "--verbose", action="store_true")
    args = parser.parse_args()
    logging.basicConfig(level=logging.DEBUG if args.verbose else logging.ERROR)
    isolate()
    failures = 0
    with running_envoy(CA) if args.envoy else nullcontext() as envoy:
        for done, seed in enumerate(range(args.start, args.start + args.seeds), 1):
            case = generate(seed, ENVOY_ROUTES if args.envoy else ROUTES)
            if args.verbose:
                pprint(case, width=120)
            try:
                found = differences(case, envoy)
            except Exception as error:
                logging.exception("seed %d", seed)
                found = [repr(error)]
            if found:
                failures += 1
                print(
                    f"seed {seed} ({case.route}, {case.client} to {case.server}): {'; '.join(found):.400}", flush=True
                )
            if done % 500 == 0:
                print(f"{done} of {args.seeds} seeds", flush=True)
    print(f"{failures} of {args.seeds} seeds from {args.start} have failed")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
