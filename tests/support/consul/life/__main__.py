"""Compares the life of an agent with Consul's ($CONSUL_PROGRAM). Exits with 1 if a difference is not deliberate."""

import argparse
import os
import sys
import tempfile
from pathlib import Path

from tests.support.consul.life.comparison import comparison
from tests.support.consul.life.deliberate import DELIBERATE
from tests.support.consul.life.steps import life
from tests.support.plugins.isolation import isolate
from tests.tiers.results import add_failure


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=10, help="how many; the odd ones fill the disk")
    parser.add_argument("--failures", type=Path, help="add each seed that shows a difference to this list")
    options = parser.parse_args()
    consul = [os.environ.get("CONSUL_PROGRAM", "consul")]
    failed = []
    isolate()
    with tempfile.TemporaryDirectory() as directory, comparison(Path(directory), consul) as products:
        for seed in range(options.start, options.start + options.seeds):
            difference = products.play(life(seed))
            print(f"seed {seed}: {difference or 'no difference'}", flush=True)
            if difference:
                failed.append(seed)
                add_failure(options.failures, f"seed {seed}")
    for row in DELIBERATE:
        print(f"{products.counts[row]:7} {row.text[:110]}")
    print(f"{options.seeds} lives, {len(failed)} with a difference outside the table", *failed)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
