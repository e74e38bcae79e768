"""The files with which programs trust the proxy. `make downloads` runs the real programs."""

import ssl
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from prism_agent.guest.files import certificates
from prism_agent.network.proxy.authority import open_authority, read_certificate
from prism_agent.network.proxy.trust import trust_files
from prism_contract.downloads import Mode

BEGIN = b"-----BEGIN CERTIFICATE-----\n"


def java_store(certificates: bytes) -> bytes:
    return trust_files(certificates, Mode.CACHE)["/run/prism/ca-certificates.jks"]


def test_java_gets_each_certificate_that_can_be_decoded(tmp_path: Path) -> None:
    open_authority(tmp_path, [])
    own = read_certificate(tmp_path)
    store = java_store(own + b"# a comment\n" + BEGIN + b"A\n" + own)
    assert store[:12].hex(" ", 4) == "feedfeed 00000002 00000002"
    assert store.count(ssl.PEM_cert_to_DER_cert(own.decode())) == 2


def test_an_image_cannot_make_the_agent_convert_any_number_of_certificates() -> None:
    assert len(java_store((BEGIN + b"AAAA\n") * 100_000)) < 100_000


async def test_an_image_without_certificates_gets_those_of_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "node").write_bytes(b"node")
    monkeypatch.setattr(certificates, "_BUNDLE_PATHS", (tmp_path / "missing", tmp_path / "node"))
    monkeypatch.setattr(certificates, "_read", AsyncMock(return_value=b""))
    await certificates.write_certificates(files := AsyncMock(), b"proxy ", "", Mode.DIRECT)
    files.create.return_value.write.assert_any_await(b"proxy node")
