"""Wraps a root directory with ``opt/lictor`` and ``usr`` as an archive, a .deb or an .rpm.

All use gzip, which every supported distribution can unpack.
"""

import platform
import runpy
from pathlib import Path

from bundler import GLIBC_VERSION, PACKAGING, ROOT, run

VERSION = runpy.run_path(str(ROOT / "node/version.py"))["LICTOR_VERSION"]
LIFECYCLE = (PACKAGING / "bundle/lifecycle.sh").read_text()


def archive(root: Path, work: Path, output: Path) -> None:
    top = work / f"lictor-{VERSION}-linux-{platform.machine()}"
    run("cp", "-a", root / "opt/lictor", top)
    run("cp", "-a", root / "usr", top)
    (top / "usr/bin/lictor").unlink()  # careful unpackers reject an absolute link, so install.sh creates it
    _write_script(PACKAGING / "bundle/install.sh", top / "install.sh")
    file = output / f"{top.name}.tar.gz"
    run("tar", "--owner=root:0", "--group=root:0", "--sort=name", "-czf", file, "-C", work, top.name)


def deb(root: Path, work: Path, output: Path) -> None:
    run("cp", "-a", f"{root}/.", work)
    control = work / "DEBIAN"
    control.mkdir()
    for name in ("postinst", "prerm", "postrm"):
        _write_script(PACKAGING / "debian" / name, control / name)
    architecture = run("dpkg", "--print-architecture").strip()
    size_kib = run("du", "-sk", root).split()[0]
    _fill(PACKAGING / "debian/control", control / "control", ARCHITECTURE=architecture, SIZE=size_kib)
    run("dpkg-deb", "--root-owner-group", "-Zgzip", "-z6", "--build", work, output)


def rpm(root: Path, work: Path, output: Path) -> None:
    spec = work / "lictor.spec"
    _fill(PACKAGING / "rpm/lictor.spec", spec, ROOT=str(root), LIFECYCLE=LIFECYCLE.replace("%", "%%"))
    run("rpmbuild", "-bb", f"--define=_topdir {work}", f"--dbpath={work}/database", spec)
    run("mv", *work.glob("RPMS/*/*.rpm"), output)


def _write_script(source: Path, target: Path) -> None:
    target.write_text(LIFECYCLE + source.read_text())
    target.chmod(0o755)


def _fill(template: Path, target: Path, **values: str) -> None:
    text = template.read_text()
    for name, value in {"VERSION": VERSION, "GLIBC": GLIBC_VERSION, **values}.items():
        text = text.replace(f"@{name}@", value)
    target.write_text(text)


FORMATS = {"archive": archive, "deb": deb, "rpm": rpm}
