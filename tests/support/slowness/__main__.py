"""Runs the trial: ``python -m tests.support.slowness --seeds 20 --start 0``. A seed takes about five minutes."""

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, redirect_stdout
from pathlib import Path

from tests.support.slowness.clock import skip_cpu_waits
from tests.support.slowness.plan import HABITS_PER_MESH, SLOWDOWNS_PER_MESH, generate
lazy from proxy.control import stream
lazy from tests.support.nodes.dev_agent import dev_agent
lazy from tests.support.plugins.isolation import isolate
lazy from tests.support.slowness.mesh import Trial

NAMED_SHARE_MIN = 0.9
WRONG_SHARE_MAX = 0.03
QUIET_SHARE_MIN = 0.98
MESH_S_MAX = 900
START_INTERVAL_S = 5.0
"""A mesh needs most of its CPU time to start."""


async def _run_mesh(seed: int, address: str, results: Path) -> None:
    async with asyncio.timeout(MESH_S_MAX), AsyncExitStack() as stack:
        async for result in Trial(generate(seed), seed, address, stack).run():
            with results.open("a") as file:
                file.write(json.dumps({"seed": seed, **result}) + "\n")


def _run_seed(seed: int, results: Path) -> None:
    skip_cpu_waits()
    isolate()
    stream.FAILURE_POLL_S = 5.0  # a dozen sidecars share this process, and no call is meant to fail
    with tempfile.TemporaryDirectory() as directory, dev_agent(Path(directory)) as address:
        os.chdir(directory)
        with redirect_stdout(sys.stderr):
            asyncio.run(_run_mesh(seed, address, results))


def _spawn(seed: int, results: Path) -> None:
    command = [sys.executable, "-m", "tests.support.slowness", "--only", str(seed), "--results", str(results)]
    with results.with_suffix(f".{seed}.log").open("w") as log:
        code = subprocess.run(command, stderr=log, check=False).returncode
    print(f"seed {seed} has ended" + (f" with code {code}: see {log.name}" if code else ""), flush=True)


def main() -> int:
    """Return 1 if the culprit is named too rarely, or something innocent too often."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=20)
    parser.add_argument("--start", type=int, default=0)
    parser.add_argument("--meshes", type=int, default=7, help="how many run at once")
    parser.add_argument("--results", type=Path, default=Path("build/slowness/results.jsonl"))
    parser.add_argument("--only", type=int, help="run this seed in this process")
    options = parser.parse_args()
    results = options.results.resolve()
    results.parent.mkdir(parents=True, exist_ok=True)
    if options.only is not None:
        _run_seed(options.only, results)
        return 0
    results.write_text("")
    with ThreadPoolExecutor(options.meshes) as pool:
        for seed in range(options.start, options.start + options.seeds):
            pool.submit(_spawn, seed, results)
            time.sleep(START_INTERVAL_S)
    rows = [json.loads(line) for line in results.read_text().splitlines()]
    for row in rows:
        if row["outcome"] not in ("named", "quiet"):
            print(json.dumps(row, indent=2))
    counts = Counter(row["outcome"] for row in rows)
    slowdowns = options.seeds * SLOWDOWNS_PER_MESH
    habits = options.seeds * HABITS_PER_MESH
    print(f"{slowdowns} slowdowns: {counts['named']} named, {counts['wrong']} blamed on something else")
    print(f"{habits} innocent situations: {counts['quiet']} without blame")
    finds_culprits = counts["named"] >= NAMED_SHARE_MIN * slowdowns and counts["wrong"] <= WRONG_SHARE_MAX * slowdowns
    return 0 if finds_culprits and counts["quiet"] >= QUIET_SHARE_MIN * habits else 1


if __name__ == "__main__":
    sys.exit(main())
