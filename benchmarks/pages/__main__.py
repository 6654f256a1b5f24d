"""Write the published results into docs/performance.md, its charts and the README. This measures nothing."""

import argparse

from benchmarks.pages import documents
from cli.compiled import ROOT

argparse.ArgumentParser(prog="python -m benchmarks.pages", description=__doc__).parse_args()
for path in documents.write(documents.render(ROOT, documents.read_results(ROOT))):
    print(f"Updated {path.relative_to(ROOT)}")
