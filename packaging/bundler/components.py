"""Lists the bundled components in ``COMPONENTS.md``, and collects their licenses."""

import json
import re
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path
from typing import NamedTuple

from bundler import SITE_PACKAGES, conda, toolchain

HEADER = """# Bundled components

The license texts are in `licenses/NAME`. The sources are available under the same name and version from the origin.
Some wheels link further libraries statically: for example, `cryptography` has an OpenSSL of its own.

| Name | Version | License | Origin |
|---|---|---|---|
"""
LICENSE_FILE = re.compile(r"(LICEN[CS]E|COPYING|NOTICE)(?!.*\.py$)", re.IGNORECASE)


class Component(NamedTuple):
    name: str
    version: str
    license: str
    origin: str
    texts: list[Path]


def write(tree: Path, runtime: Path) -> None:
    """Describe the wheels in `tree` and the conda packages in `runtime`. Exits if one has no license."""
    rows = []
    for component in [*_conda_packages(runtime), *_wheels(tree)]:
        if not component.license or not component.texts:
            raise SystemExit(f"packaging: cannot find the license of {component.name}")
        file = tree / "licenses" / component.name
        file.parent.mkdir(exist_ok=True)
        file.write_bytes(b"\n\n".join(text.read_bytes() for text in component.texts))
        rows.append(f"| {component.name} | {component.version} | {component.license} | {component.origin} |\n")
    (tree / "COMPONENTS.md").write_text(HEADER + "".join(sorted(rows, key=str.lower)))


def _conda_packages(runtime: Path) -> Iterator[Component]:
    for name, directory in conda.metadata_directories(runtime).items():
        index = json.loads((directory / "index.json").read_text())
        texts = sorted(path for path in directory.glob("licenses/**/*") if path.is_file())
        if "GCC-exception" in index["license"]:
            texts += _gcc_license(runtime)
        yield Component(name, index["version"], index["license"], "conda-forge", texts)


def _gcc_license(runtime: Path) -> list[Path]:
    """GCC's libraries come with their exception to the GPL, and only the linker comes with its text."""
    linker = conda.metadata_directories(toolchain.DIRECTORY)[f"ld_impl_{conda.PLATFORM}"]
    return [runtime / "share/licenses/gcc-libs/RUNTIME.LIBRARY.EXCEPTION", linker / "licenses/COPYING3"]


def _wheels(tree: Path) -> Iterator[Component]:
    for wheel in metadata.distributions(path=[str(tree / SITE_PACKAGES)]):
        texts = [Path(file.locate()) for file in wheel.files or () if LICENSE_FILE.match(file.name)]
        license_name = _license_of(wheel.metadata)
        if not texts and license_name.startswith("Apache"):  # xds-protos omits the standard text
            texts = [conda.metadata_directories(toolchain.DIRECTORY)["openssl"] / "licenses/LICENSE.txt"]
        origin = "this project" if wheel.name == "lictor" else "PyPI"
        yield Component(wheel.name, wheel.version, license_name, origin, texts)


def _license_of(fields: metadata.PackageMetadata) -> str:
    declared = fields.get("License-Expression") or fields.get("License")
    if declared and "\n" not in declared:
        return declared
    classifiers = [line for line in fields.get_all("Classifier", []) if line.startswith("License ::")]
    return ", ".join(line.rpartition(" :: ")[2] for line in classifiers)
