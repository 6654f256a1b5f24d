"""The options of the benchmarks that run Lictor beside its previous release and Consul."""

import argparse
import sys
from collections.abc import Callable, Collection
from contextlib import ExitStack
from pathlib import Path

from benchmarks.support import results
from benchmarks.support.checkouts import previous_program


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--baseline", help="the program of another release (default: the previous); empty to omit it")
    parser.add_argument("--consul", default=results.find_program("consul"), help="empty to omit it")


def programs(stack: ExitStack, options: argparse.Namespace) -> dict[str, str]:
    """Return the program of each system. It is empty if the system is omitted."""
    baseline = previous_program(stack) if options.baseline is None else options.baseline
    return {"Lictor": str(Path(sys.executable).with_name("lictor")), "baseline": baseline, "Consul": options.consul}


def some_of(names: Collection[str]) -> Callable[[str], list[str]]:
    """Return the type of an option that takes some of these names, separated by commas."""

    def parse(text: str) -> list[str]:
        if unknown := set(text.split(",")) - set(names):
            raise argparse.ArgumentTypeError(f"{min(unknown)!r} is not one of {', '.join(names)}")
        return text.split(",")

    return parse
