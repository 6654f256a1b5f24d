"""Compares Lictor with Consul ($CONSUL_PROGRAM). Exits with 1 if a difference is not in the table."""

import argparse
import os
import sys
import tempfile
from collections import Counter
from pathlib import Path

from tests.support.consul.differential.agents import comparison
from tests.support.consul.differential.sequences import sequence
from tests.support.nodes.dev_agent import LICTOR
from tests.tiers.results import add_failure


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=20, help="how many; the odd ones use generated tokens")
    parser.add_argument("--only", type=int, nargs="+", metavar="SEED")
    parser.add_argument(
        "--release", action="store_true", help="compare with the last release; the table is intended.py"
    )
    parser.add_argument("--itself", action="store_true", help="test the table, with Lictor in Consul's place")
    parser.add_argument("--shrink", type=float, default=20, metavar="SECONDS", help="the limit for each difference")
    parser.add_argument("--failures", type=Path, help="add each seed that shows a difference to this list")
    options = parser.parse_args()
    consul = LICTOR if options.itself else [os.environ.get("CONSUL_PROGRAM", "consul")]
    seeds = options.only or range(options.start, options.start + options.seeds)
    found = Counter[str]()
    failed: set[int] = set()
    with (
        tempfile.TemporaryDirectory() as directory,
        comparison(Path(directory), () if options.release else consul) as products,
    ):
        for number, seed in enumerate(seeds, 1):
            for difference in products.play(sequence(seed, is_old=products.lictor.is_old)):
                add_failure(options.failures, f"seed {seed}")
                if difference.summary not in found:
                    print(f"seed {seed}: {products.shrink(difference, options.shrink)}\n", flush=True)
                found[difference.summary] += 1
                failed.add(seed)
            if number % 10 == 0:
                print(f"{number} of {len(seeds)} sequences; differences in {sorted(failed)}\n", file=sys.stderr)
    for name, count in (*products.counts.most_common(), *sorted(found.items())):
        print(f"{count:7} {name[:110]}")
    print(f"{len(seeds)} sequences, {found.total()} differences outside the table", *sorted(failed))
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
