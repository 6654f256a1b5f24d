"""Assembles what every package installs in ``/usr``: the command, units, man pages, completion and manual."""

import gzip
import shutil
import sys
from pathlib import Path

from bundler import HOME, PACKAGING, ROOT, copy, run


def build(tree: Path, usr: Path, work: Path) -> None:
    """Fill `usr`. The bundle's Python in `tree` generates the texts."""
    texts = work / "texts"
    run(tree / "bin/python3", "-IB", PACKAGING / "cli_texts.py", texts)
    sources = {
        "share/bash-completion/completions/lictor": texts / "lictor.bash",
        "share/zsh/vendor-completions/_lictor": texts / "_lictor",  # Debian
        "share/zsh/site-functions/_lictor": texts / "_lictor",  # other distributions
        "share/fish/vendor_completions.d/lictor.fish": texts / "lictor.fish",
        "share/lictor/apparmor": PACKAGING / "bundle/apparmor",
        "share/lictor/default": PACKAGING / "systemd/default",
        "share/lictor/logrotate": PACKAGING / "bundle/logrotate",
        "share/doc/lictor/examples/cluster.toml": ROOT / "cluster.toml",
        "share/doc/lictor/copyright": ROOT / "LICENSE",
    }
    for target, source in sources.items():
        copy(source, usr / target)
    for name in ("rules.yml", "findings.yml", "prometheus-hosts.yml", "grafana-dashboard.json"):
        copy(ROOT / "examples/monitoring" / name, usr / "share/lictor/monitoring" / name)
    for unit in PACKAGING.glob("systemd/lictor-*"):
        copy(unit, usr / "lib/systemd/system" / unit.name)
    for drop_in in PACKAGING.glob("systemd/*.service.d/*"):
        copy(drop_in, usr / "lib/systemd/system" / drop_in.parent.name / drop_in.name)
    for page in texts.glob("man1/*"):
        _compress(page, usr / f"share/man/man1/{page.name}.gz")
    _compress(ROOT / "CHANGELOG.md", usr / "share/doc/lictor/changelog.gz")
    copy_manual(usr / "share/doc/lictor")
    _build_site(work / "site", usr / "share/doc/lictor/html")
    (usr / "bin").mkdir()
    (usr / "bin/lictor").symlink_to(HOME / "bin/lictor")


def copy_manual(directory: Path) -> None:
    """Copy the manual with the repository's paths, by which messages cite its pages."""
    shutil.copytree(ROOT / "docs", directory / "docs", ignore=shutil.ignore_patterns("site"))
    for name in ("README.md", "CHANGELOG.md", "CONTRIBUTING.md", "TESTING.md", "SECURITY.md", "cluster.toml"):
        copy(ROOT / name, directory / name)
    for page in ROOT.glob("tests/*/README.md"):
        copy(page, directory / page.relative_to(ROOT))


def _build_site(work: Path, target: Path) -> None:
    run(sys.executable, ROOT / "docs/site/build.py", work)
    shutil.move(work / "html", target)


def _compress(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    target.write_bytes(gzip.compress(source.read_bytes(), mtime=0))
