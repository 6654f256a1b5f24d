"""CAs that OpenSSL's command line runs, with the habits that the standards allow."""

import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

CA = "basicConstraints=critical,CA:true\nkeyUsage=critical,keyCertSign,cRLSign\n"
P384 = ("ec", "-pkeyopt", "ec_paramgen_curve:P-384")
NAMED = ("-subj", "/C=US/O=Example/OU=Platform+OU=Mesh/CN=Mesh Issuing CA")


class OpensslCa:
    """A root, and the issuing CA below it."""

    def __init__(self, directory: Path, habit: Habit) -> None:
        directory.mkdir()
        self._directory = directory
        self._habit = habit
        self.root = directory / "root.pem"
        for name in ("root", "issuing"):
            self._request(name)
            self.sign(name, "root", f"{name}.pem")

    def respond(self, csr: str) -> list[Path]:
        """Sign a request, and return the files that the operator receives."""
        (self._directory / "mesh.csr").write_text(csr)
        self.sign("mesh", "issuing", "mesh.pem", "-days", "365", *self._habit.flags, more=self._habit.extensions)
        return [self._directory / name for name in self._habit.deliver(self)]

    def sign(self, subject: str, issuer: str, file: str, *flags: str, more: str = "") -> None:
        (self._directory / "extensions").write_text(CA + more)
        keys = f"-key {issuer}.key" if subject == issuer else f"-CA {issuer}.pem -CAkey {issuer}.key"
        self._run(f"x509 -req -in {subject}.csr {keys} -days 900 -extfile extensions -out {file}", *flags)

    def pem(self) -> list[str]:
        return ["root.pem", "mesh.pem", "issuing.pem"]

    def der(self) -> list[str]:
        for name in self.pem():
            self._run(f"x509 -in {name} -outform DER -out {name}.cer")
        return [f"{name}.cer" for name in self.pem()]

    def pkcs7(self, form: str = "DER") -> list[str]:
        files = " ".join(f"-certfile {name}" for name in self.pem())
        self._run(f"crl2pkcs7 -nocrl {files} -outform {form} -out chain.p7b")
        return ["chain.p7b"]

    def windows_pkcs7(self) -> list[str]:
        file = self._directory / self.pkcs7("PEM")[0]
        file.write_text(file.read_text().replace(" PKCS7", " CERTIFICATE"), encoding="utf-16", newline="\r\n")
        return [file.name]

    def with_expired_copies(self) -> list[str]:
        for name in ("root", "issuing"):
            self.sign(name, "root", f"expired-{name}.pem", "-days", "-1")
        return ["expired-root.pem", "expired-issuing.pem", *self.pem()]

    def with_cross_signed_root(self) -> list[str]:
        self._request("older")
        self.sign("older", "older", "older.pem")
        self.sign("root", "older", "cross.pem")
        return [*self.pem(), "cross.pem", "older.pem"]

    def _request(self, name: str) -> None:
        self._run(f"req -new -nodes -subj /CN={name} -keyout {name}.key -out {name}.csr -newkey", *self._habit.key)

    def _run(self, command: str, *flags: str) -> None:
        subprocess.run(["openssl", *command.split(), *flags], cwd=self._directory, capture_output=True, check=True)


@dataclass(frozen=True)
class Habit:
    """How a CA signs, and whether it is asked for the next root or the active one."""

    deliver: Callable[[OpensslCa], list[str]] = OpensslCa.pem
    flags: tuple[str, ...] = ()
    extensions: str = ""
    key: tuple[str, ...] = P384
    is_next: bool = False


CONSTRAINED = Habit(extensions="nameConstraints=critical,permitted;DNS:corp.example,permitted;URI:.consul")
HABITS = {
    "name-constraints": CONSTRAINED,
    "own-key-identifier": Habit(OpensslCa.der, extensions="subjectKeyIdentifier=0102030405060708"),
    "own-subject": Habit(OpensslCa.pkcs7, NAMED),
    "same-subject-for-the-next-key": Habit(OpensslCa.windows_pkcs7, NAMED, is_next=True),
    "renewed-issuers": Habit(OpensslCa.with_expired_copies),
    "cross-signed-root": Habit(OpensslCa.with_cross_signed_root),
    "rsa-pss": Habit(flags=("-sigopt", "rsa_padding_mode:pss"), key=("rsa:2048",)),
    "ed25519": Habit(key=("ed25519",)),
}
