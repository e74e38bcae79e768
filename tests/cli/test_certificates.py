"""`prismctl cert`: an authority, and certificates that the daemons accept."""

from datetime import timedelta
from pathlib import Path

import pytest
from click.testing import CliRunner
from cryptography import x509

from prism_cli.app import app
from prism_contract.rpc import tls
from prism_contract.rpc.tls import CertificateFiles, PeerRole
from prism_daemon_base.certificates import Validity, create_authority


def cert(*arguments: str) -> str:
    done = CliRunner().invoke(app, ["cert", *arguments])
    assert done.exit_code == 0, done.output
    return done.output.strip()


@pytest.mark.parametrize(
    ("name", "role", "file"),
    [
        ("control", PeerRole.CONTROL, "control"),
        ("agent/old/new", PeerRole.AGENT, "agent-old_new"),
    ],
)
def test_certificate_proves_its_role(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, role: PeerRole, file: str
) -> None:
    monkeypatch.chdir(tmp_path)
    assert cert("init") == "certificates/ca.pem"
    path = cert("issue", name, "--host", "10.0.0.7", "--host", "node.example.org")
    assert path == f"certificates/{file}.pem"
    files = CertificateFiles(path, f"certificates/{file}-key.pem", "certificates/ca.pem")
    before = tls.Identity(role, files).current()
    assert {each.stat().st_mode & 0o777 for each in Path("certificates").iterdir()} == {0o600}
    # Issued again, it has a new key.
    cert("issue", name)
    assert tls.Identity(role, files).current().key != before.key


def test_no_certificate_gets_another_role(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    cert("init")
    for line, message in (
        ("init", "has a certificate authority already"),
        ("issue root", "NAME: 'root' is not valid"),
        ("issue control/a", "NAME: 'control/a' is not valid"),
        ("issue agent/a_b", "NAME"),
        ("issue agent --host Control.Prism", "--host"),
        ("issue client", "clients need no certificate"),
        ("issue agent/a --host b.agent.prism", "--host"),
    ):
        refused = CliRunner().invoke(app, ["cert", *line.split()])
        assert refused.exit_code == 2, line
        assert message in refused.stderr, line
    assert len(list(Path("certificates").iterdir())) == 2


def test_a_certificate_names_the_authority_of_the_key_that_signs_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    old = Path(cert("init", "old")).read_bytes()
    trusted = Path(cert("init"))
    new = trusted.read_bytes()
    # While an authority is replaced, ca.pem has both.
    trusted.write_bytes(old + new)
    issued = x509.load_pem_x509_certificate(Path(cert("issue", "control")).read_bytes())
    issued.verify_directly_issued_by(x509.load_pem_x509_certificate(new))

    trusted.write_bytes(old)
    refused = CliRunner().invoke(app, ["cert", "issue", "control"])
    assert refused.exit_code == 2
    assert "the authority cannot be read" in refused.stderr


@pytest.mark.parametrize(("first", "second"), [("agent", "agent/key"), ("agent/a", "agent/a-key")])
def test_a_certificate_does_not_replace_the_key_of_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, first: str, second: str
) -> None:
    monkeypatch.chdir(tmp_path)
    cert("init")
    cert("issue", first)
    before = {path: path.read_bytes() for path in Path("certificates").iterdir()}
    cert("issue", second)
    assert {path: path.read_bytes() for path in before} == before


def test_a_key_stays_if_its_certificate_cannot_be_replaced(tmp_path: Path) -> None:
    cert("init", str(tmp_path))
    (tmp_path / "control-key.pem").write_text("old")
    (tmp_path / "control.pem").mkdir()
    refused = CliRunner().invoke(app, ["cert", "issue", "control", "--dir", str(tmp_path)])
    assert refused.exit_code == 2
    assert (tmp_path / "control-key.pem").read_text() == "old"


def test_an_expired_authority_issues_nothing(tmp_path: Path) -> None:
    expired = create_authority("old", Validity(timedelta(days=-1), timedelta(days=2)))
    (tmp_path / "ca.pem").write_bytes(expired.certificate_pem())
    (tmp_path / "ca-key.pem").write_bytes(expired.key_pem())
    refused = CliRunner().invoke(app, ["cert", "issue", "control", "--dir", str(tmp_path)])
    assert refused.exit_code == 2
    assert "the authority has expired" in refused.stderr
