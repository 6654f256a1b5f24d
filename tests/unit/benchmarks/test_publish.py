"""Publishing replaces a result only with a complete one, updates the documents, and resumes."""

import shutil
from collections.abc import Sequence
from pathlib import Path

import pytest

from benchmarks.catalog import Published
from benchmarks.pages import documents
from benchmarks.publish import publish
from benchmarks.support import results, running
from cli.compiled import ROOT
from node.version import LICTOR_VERSION

FAULTS = ("kill", "pause", "partition", "one-way")


class Checkout:
    """A copy of the documents and results. The command ``fake FAULT`` measures 7.25 s for that fault."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.ran: list[str] = []
        self.failing = ""
        shutil.copytree(ROOT / "benchmarks/results", root / "benchmarks/results")
        (root / "docs/images").mkdir(parents=True)
        (root / "docs/design").mkdir()
        for name in (documents.PAGE, *documents.OTHER_PAGES.values()):
            shutil.copy(ROOT / name, root / name)

    def run(self, words: Sequence[str], path: Path, python: str) -> None:
        self.ran.append(words[1])
        if words[1] == self.failing:
            raise RuntimeError("it crashed")
        results.save(path, results.of_lictor({f"{words[1]}, s": 7.25}))

    def publish(self, faults: Sequence[str] = FAULTS, needs: str = "", again: bool = False) -> dict[str, str]:
        benchmark = Published(1, [f"fake {fault}" for fault in faults], needs)
        return publish({"failover": benchmark}, self.root, self.root / "build", again=again)

    def files(self) -> list[str]:
        names = ("README.md", "docs/performance.md", "benchmarks/results/failover.json")
        return [(self.root / name).read_text("utf-8") for name in names]


@pytest.fixture
def checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Checkout:
    checkout = Checkout(tmp_path)
    monkeypatch.setattr(running, "run", checkout.run)
    monkeypatch.setattr(running, "busy_cores", lambda: 0.0)
    monkeypatch.setattr(results, "git", lambda *words: "abc" if words[0] == "rev-parse" else "")
    return checkout


def test_a_run_replaces_its_result_and_the_documents(checkout: Checkout) -> None:
    assert checkout.publish() == {}
    result = documents.read_results(checkout.root)["failover"]
    assert (result.release, result.commit) == (LICTOR_VERSION, "abc")
    assert result.commands == [f"python -m benchmarks.fake {fault}" for fault in FAULTS]
    readme, page, _ = checkout.files()
    assert "after the leader is killed | 7.25 s |" in readme
    assert f"*Release {LICTOR_VERSION} ({result.date}, commit abc)." in page
    assert "| partitioned | 7.25 |" in page


def test_a_result_says_that_the_machine_was_busy(checkout: Checkout, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(running, "busy_cores", lambda: 1.25 if len(checkout.ran) == 1 else 0.0)
    checkout.publish()
    readme, page, _ = (" ".join(text.split()) for text in checkout.files())
    assert f"*Failover* was measured on release {LICTOR_VERSION}, on a busy machine." in readme
    assert readme.count("Measured on release") == 1
    assert "other programs used 1.25 cores" in page


def test_a_partial_result_changes_nothing(checkout: Checkout) -> None:
    before = checkout.files()
    assert checkout.publish(FAULTS[:3]) == {"failover": "its result has no figure for 'one-way, s'"}
    assert checkout.files() == before


def test_a_missing_program_is_reported_before_anything_runs(checkout: Checkout) -> None:
    assert checkout.publish(needs="sh no-such-peer") == {"failover": "it needs no-such-peer"}
    assert checkout.ran == []


def test_a_run_resumes_at_the_command_that_failed(checkout: Checkout) -> None:
    before = checkout.files()
    checkout.failing = "partition"
    assert checkout.publish() == {"failover": "it crashed"}
    assert checkout.files() == before
    checkout.failing = ""
    assert checkout.publish() == {}
    assert checkout.ran == ["kill", "pause", "partition", "partition", "one-way"]
    checkout.publish(again=True)
    assert checkout.ran[5:] == list(FAULTS)
