"""Writes the CycloneDX bill of materials. cyclonedx-py finds the wheels, and the conda packages are added to them."""

import json
import sys
from pathlib import Path

import rattler
from cyclonedx.contrib.license.factories import LicenseFactory
from cyclonedx.model import HashAlgorithm, HashType
from cyclonedx.model.bom import Bom
from cyclonedx.model.component import Component, ComponentType
from cyclonedx.output.json import JsonV1Dot6
from packageurl import PackageURL

from bundler import conda, run, toolchain
from bundler.tree import runtime_packages

CPE_PRODUCTS = {"python": "python:python", "openssl": "openssl:openssl"}
"""Vulnerability databases know these by their CPE names, and not as conda packages."""


def write(tree: Path, target: Path) -> None:
    """Describe the bundle in `tree`."""
    scan = (sys.executable, "-m", "cyclonedx_py", "environment", "-E", "--spec-version=1.6", tree / "bin/python3")
    bom = Bom.from_json(json.loads(run(*scan)))
    (lictor,) = [component for component in bom.components if component.name == "lictor"]
    bom.components.remove(lictor)
    lictor.type = ComponentType.APPLICATION
    lictor.purl = None  # it is not on PyPI
    bom.metadata.component = lictor
    runtime = [_component(package) for package in runtime_packages()]
    bom.components.update(runtime)
    bom.register_dependency(lictor, runtime)
    target.write_text(JsonV1Dot6(bom).output_as_string(indent=2))


def _component(package: rattler.RepoDataRecord) -> Component:
    name = package.name.normalized
    index = json.loads((conda.metadata_directories(toolchain.DIRECTORY)[name] / "index.json").read_text())
    version = index["version"]
    qualifiers = {"channel": "conda-forge", "subdir": index["subdir"], "build": index["build"]}
    return Component(
        name=name,
        version=version,
        bom_ref=f"conda:{name}",
        purl=PackageURL("conda", name=name, version=version, qualifiers=qualifiers),
        cpe=f"cpe:2.3:a:{CPE_PRODUCTS[name]}:{version}:*:*:*:*:*:*:*" if name in CPE_PRODUCTS else None,
        licenses=[LicenseFactory().make_from_string(index["license"])],
        hashes=[HashType(alg=HashAlgorithm.SHA_256, content=package.sha256.hex())],
    )
