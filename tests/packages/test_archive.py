"""The unpacked archive, in a root directory that has nothing else but glibc 2.28."""

import importlib
import json
import re
import shutil
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from cli.compiled import PACKAGES, ROOT
from tests.packages.artifacts import TOOLCHAIN, run

BUNDLE = "any where"
LICTOR = f"/{BUNDLE}/bin/lictor"
ENTER = """
mount -t proc none "$0/proc"
mount --rbind /dev "$0/dev"
exec env -i /usr/sbin/chroot --userspec=65534:65534 "$0" "$@"
"""


@pytest.fixture(scope="module")
def root(packages: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("glibc")
    root.chmod(0o755)
    (glibc,) = TOOLCHAIN.glob("*/sysroot/lib64/libc-2.28.so")
    shutil.copytree(glibc.parent, root / "lib64", symlinks=True)
    (root / "lib").symlink_to("lib64")
    for name in (BUNDLE, "proc", "dev", "tmp", "etc"):
        (root / name).mkdir()
    (root / "tmp").chmod(0o1777)
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
    run("tar", "-xf", *packages.glob("*-linux-*.tar.gz"), "--strip-components=1", "-C", root / BUNDLE)
    return root


def run_in(root: Path, *command: str) -> subprocess.CompletedProcess[str]:
    """Run a program as an unprivileged user."""
    enter = ["unshare", "--mount", "sh", "-ec", ENTER, str(root)]
    return subprocess.run([*enter, *command], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)


def test_the_demo_runs(root: Path) -> None:
    done = run_in(root, LICTOR, "demo")
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_libraries_that_the_demo_does_not_use_load(root: Path) -> None:
    script = "import grpc, pycares, re2, yaml, os; print(os.confstr('CS_GNU_LIBC_VERSION'))"
    done = run_in(root, f"/{BUNDLE}/bin/python3", "-c", script)
    assert done.stdout == "glibc 2.28\n", done.stderr


@pytest.mark.parametrize("module", ["os", "socket", "signal", "select", "fcntl", "resource", "time", "errno", "mmap"])
def test_no_code_relies_on_what_the_bundled_python_lacks(root: Path, module: str) -> None:
    """It is built with old kernel headers. A ``hasattr`` counts too, because it turns a feature off silently."""
    bundled = run_in(root, f"/{BUNDLE}/bin/python3", "-c", f"import {module}; print(*dir({module}))").stdout.split()
    missing = set(dir(importlib.import_module(module))) - set(bundled)
    sources = {file for package in PACKAGES for file in (ROOT / package).rglob("*.py")}
    use = re.compile(rf'{module}(?:\.|, "| import )(\w+)')
    for source in sources - {ROOT / "proxy/net/syscalls.py"}:
        assert missing.isdisjoint(use.findall(source.read_text())), source


def test_a_link_named_consul_acts_as_consul(root: Path) -> None:
    (root / "consul").symlink_to(LICTOR)
    assert run_in(root, "/consul", "version").stdout.startswith("Consul v")


def test_the_components_are_listed_with_their_licenses(root: Path) -> None:
    listed = dict(re.findall(r"^\| (\S+) \| (\d\S*) \|", (root / BUNDLE / "COMPONENTS.md").read_text(), re.MULTILINE))
    version = json.loads(run_in(root, LICTOR, "version", "-format=json").stdout)
    assert version["DataPlane"] == "compiled"
    assert (version["Python"], version["OpenSSL"]) == (listed["python"], listed["openssl"])
    assert {"libstdcxx", "cryptography", "grpcio"} < listed.keys()
    assert all((root / BUNDLE / "licenses" / name).stat().st_size > 100 for name in listed)
    bom = json.loads((root / BUNDLE / "usr/share/lictor/sbom.cdx.json").read_text())
    assert {item["name"]: item["version"] for item in [bom["metadata"]["component"], *bom["components"]]} == listed


def test_the_manual_is_included(root: Path) -> None:
    assert (root / BUNDLE / "usr/share/doc/lictor/docs/tasks/acl.md").is_file()
    site = root / BUNDLE / "usr/share/doc/lictor/html"
    assert "<article" in (site / "tasks/acl/index.html").read_text()
    assert '"tasks/acl/' in (site / "search.json").read_text()


def test_every_built_file_has_a_checksum(packages: Path) -> None:
    files = {str(path.relative_to(packages)) for path in packages.rglob("*") if path.is_file()}
    checked = run("env", "-C", packages, "sha256sum", "--check", "SHA256SUMS", LC_ALL="C")
    assert set(checked.splitlines()) == {f"{name}: OK" for name in files - {"SHA256SUMS"}}


def test_openssl_loads_nothing_from_where_it_was_built(root: Path) -> None:
    paths = re.findall(rb'[A-Z]+DIR: "(.*?)"', (root / BUNDLE / "lib/libcrypto.so.3").read_bytes())
    assert len(paths) == 3
    assert all(path.startswith(b"/opt/lictor/") for path in paths)


def test_the_build_rejects_a_program_that_needs_more_from_the_host(tmp_path: Path) -> None:
    shutil.copy("/bin/ls", tmp_path)
    script = f"from bundler.linkage import *; check(Path('{tmp_path}'), Path('readelf'))"
    done = subprocess.run([sys.executable, "-c", script], cwd=ROOT / "packaging", capture_output=True, check=False)
    assert b"ls needs glibc 2.34" in done.stderr
    assert b"ls needs libselinux.so.1, which is not bundled" in done.stderr


class Datacenters(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Length", "7")
        self.end_headers()
        self.wfile.write(b'["dc7"]')


@pytest.fixture
def https_url(tmp_path: Path) -> Iterator[str]:
    """A server with the self-signed certificate ``cert.pem``."""
    names = ("-subj=/CN=test", "-addext=subjectAltName=IP:127.0.0.1")
    files = (f"-keyout={tmp_path}/key.pem", f"-out={tmp_path}/cert.pem")
    run("openssl", "req", "-x509", "-newkey=ed25519", "-nodes", *names, *files)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "cert.pem", tmp_path / "key.pem")
    with HTTPServer(("127.0.0.1", 0), Datacenters) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever).start()
        yield f"https://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize(
    "store", ["ssl/certs/ca-certificates.crt", "pki/tls/certs/ca-bundle.crt", "ssl/ca-bundle.pem", "ssl/certs/{}.0"]
)
def test_https_is_verified_with_the_hosts_cas(root: Path, https_url: str, tmp_path: Path, store: str) -> None:
    command = (LICTOR, "catalog", "datacenters", "-http-addr", https_url)
    assert "self-signed certificate" in run_in(root, *command).stderr
    subject_hash = run("openssl", "x509", "-noout", "-hash", "-in", tmp_path / "cert.pem").strip()
    file = root / "etc" / store.format(subject_hash)
    run("install", "-D", "-m644", tmp_path / "cert.pem", file)
    done = run_in(root, *command)
    file.unlink()
    assert done.stdout == "dc7\n", done.stderr
