"""Measure the published benchmarks, replace their results, and regenerate the figures in the documents.

    python -m benchmarks.publish [--list] [--again] [NAME ...]

Without names, it measures all, which takes about an hour. Use an idle machine and a compiled proxy.

A command that has completed is not repeated until Lictor's source changes, so an interrupted run resumes. Exits with
1 if a benchmark could not be measured. That benchmark keeps its published result.

``CONSUL_PROGRAM`` and ``VAULT_PROGRAM`` name those programs, unless they are on the PATH. ``PACKAGED_PYTHON`` names
the Python of Lictor's packages, unless it is /opt/lictor/bin/python3.
"""

import argparse
import hashlib
import os
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from msgspec.structs import replace

from benchmarks.catalog import CATALOG, Published
from benchmarks.pages import documents
from benchmarks.pages.tables import MissingFigure
from benchmarks.support import results, running
from benchmarks.support.results import Result
from cli.compiled import PACKAGES, REBUILD, ROOT, is_compiled, stale_sources


def merged(parts: Sequence[Result], commands: list[str]) -> Result:
    """Combine the results of a benchmark's commands."""
    figures: results.Figures = {}
    peers: dict[str, str] = {}
    for part in parts:
        peers |= part.peers
        for row, values in part.figures.items():
            figures.setdefault(row, {}).update(values)
    load = max(part.other_load or 0.0 for part in parts)
    return replace(parts[-1], other_load=load, peers=peers, commands=commands, figures=figures)


def _python(benchmark: Published) -> str:
    """Return the interpreter for a benchmark. Raises RuntimeError if something that it needs is missing."""
    running.require(benchmark.needs)
    if not benchmark.packaged_python:
        return sys.executable
    python = os.environ.get("PACKAGED_PYTHON", "/opt/lictor/bin/python3")
    if not Path(python).exists():
        raise RuntimeError(f"it needs {python}; install a package, or set PACKAGED_PYTHON")
    return python


def measure(benchmark: Published, folder: Path, *, again: bool) -> Result:
    """Run the commands whose results are not in the folder yet, or all of them again. Raises RuntimeError."""
    python = _python(benchmark)
    commands = [f"python -m benchmarks.{command}" for command in benchmark.commands]
    paths = [folder / f"{_digest(command)}.json" for command in commands]
    if again:
        for path in paths:
            path.unlink(missing_ok=True)
    for command, path in zip(benchmark.commands, paths, strict=True):
        print(f"{'Already measured' if path.exists() else 'Running'}: {command}", flush=True)
        if not path.exists():
            load = running.busy_cores()
            running.run(command.split(), path, python=python)
            results.write(path, replace(results.read(path), other_load=max(load, running.busy_cores())))
    return merged(list(map(results.read, paths)), commands)


def publish(benchmarks: Mapping[str, Published], root: Path, folder: Path, *, again: bool = False) -> dict[str, str]:
    """Measure each benchmark, and update the files below ``root`` after each. Return why any was not published."""
    folder.mkdir(parents=True, exist_ok=True)
    failures = {}
    left = sum(benchmark.minutes for benchmark in benchmarks.values())
    for number, (name, benchmark) in enumerate(benchmarks.items(), 1):
        print(f"\n[{number}/{len(benchmarks)}] {name}: about {benchmark.minutes:g} of {left:.0f} minutes left")
        left -= benchmark.minutes
        started_at = time.monotonic()
        try:
            result = measure(benchmark, folder, again=again)
            files = documents.render(root, documents.read_results(root) | {name: result})
        except (RuntimeError, MissingFigure) as error:
            failures[name] = str(error)
            print(f"{name} was not published: {error}", flush=True)
            continue
        results.write(documents.result_path(root, name), result)
        documents.write(files)
        print(f"Published {name} after {(time.monotonic() - started_at) / 60:.1f} minutes", flush=True)
    return failures


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def _print_list(names: Sequence[str]) -> None:
    published = documents.read_results(ROOT)
    print(f"{'Benchmark':16}{'Minutes':>7}  {'Published':20}Needs")
    for name in names:
        result = published.get(name)
        origin = f"{result.release}, {result.date}" if result else "not yet"
        print(f"{name:16}{CATALOG[name].minutes:7.1f}  {origin:20}{CATALOG[name].needs}".rstrip())
    print(f"{'Total':16}{sum(CATALOG[name].minutes for name in names):7.1f}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", default=list(CATALOG))
    parser.add_argument("--list", action="store_true", help="only show the benchmarks and their expected minutes")
    parser.add_argument("--again", action="store_true", help="also repeat the commands that have completed")
    options = parser.parse_args()
    if unknown := set(options.names) - set(CATALOG):
        parser.error(f"there is no benchmark {min(unknown)}; see --list")
    if options.list:
        _print_list(options.names)
        return 0
    if not is_compiled() or stale_sources():
        parser.error(f"published figures are those of the compiled proxy; build it first: {REBUILD}")
    if results.is_modified():
        parser.error("a result names its commit; commit your changes to Lictor's source first")
    source = _digest(results.git("ls-tree", "HEAD", *PACKAGES))
    benchmarks = {name: CATALOG[name] for name in options.names}
    failures = publish(benchmarks, ROOT, ROOT / "build/benchmarks" / source, again=options.again)
    print(f"\nPublished {len(benchmarks) - len(failures)} of {len(benchmarks)}.")
    for name, reason in failures.items():
        print(f"Not published: {name}: {reason}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
