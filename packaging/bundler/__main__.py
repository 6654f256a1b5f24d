"""python -m bundler SDIST OUTPUT FORMAT..."""

import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bundler import bill_of_materials, report, run, system_files, tree
from bundler.formats import FORMATS


def main(sdist: str, output: str, *formats: str) -> None:
    with tempfile.TemporaryDirectory() as temporary, ThreadPoolExecutor() as pool:
        work = Path(temporary)
        root = work / "root"
        tree.build(Path(sdist), root / "opt/lictor", work)
        system_files.build(root / "opt/lictor", root / "usr", work)
        bill_of_materials.write(root / "opt/lictor", root / "usr/share/lictor/sbom.cdx.json")
        run("chmod", "-R", "u=rwX,go=rX", root)
        report(", ".join(formats))
        built = work / "built"  # a failure leaves no incomplete package in the output
        built.mkdir()
        jobs = [pool.submit(FORMATS[name], root, Path(tempfile.mkdtemp(dir=work)), built) for name in formats]
        for job in jobs:
            job.result()
        run("mv", *built.iterdir(), output)


main(*sys.argv[1:])
