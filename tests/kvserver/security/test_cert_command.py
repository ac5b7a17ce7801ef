"""``kvserver cert``: what it makes, and how it says that it cannot."""

from __future__ import annotations

import re
import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from kvserver.commands.cert import main
from kvserver.config import Config


def hosts_of(certificate: Path) -> set[str]:
    loaded = x509.load_pem_x509_certificate(certificate.read_bytes())
    names = loaded.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return {str(name.value) for name in names}


def test_cert_command_writes_only_the_files_that_members_and_clients_need(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    certs = tmp_path / "certs"
    assert main(["init", str(certs)]) == 0
    assert main(["member", str(certs), "m1", "10.0.0.1", "m1.example.com"]) == 0
    assert main(["client", str(certs), "deploy", "--days=7"]) == 0
    said = capsys.readouterr().out
    member, client = certs / "members" / "m1", certs / "clients" / "deploy"
    assert {file.name for file in member.iterdir()} == {"member.crt", "member.key", "members-ca.crt", "clients-ca.crt"}
    assert {file.name for file in client.iterdir()} == {"client.crt", "client.key", "members-ca.crt"}
    assert f"export ETCDCTL_CERT={client / 'client.crt'}\n" in said
    assert "\nunset KVCTL_CACERT KVCTL_CERT KVCTL_KEY\n" in said
    secrets = list(certs.rglob("*.key"))
    assert {path.stat().st_mode & 0o777 for path in secrets} == {0o600}
    assert certs.stat().st_mode & 0o777 == 0o700
    assert hosts_of(member / "member.crt") == {"10.0.0.1", "m1.example.com", "localhost", "127.0.0.1", "::1"}


def test_cert_list_shows_expiry_and_revocation_status(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    certs = str(tmp_path)
    assert main(["list", certs]) == 1
    main(["init", certs])
    main(["member", certs, "m1", "10.0.0.1"])
    main(["client", certs, "shop", "--days=7"])
    main(["client", certs, "thief", "--days=1"])
    main(["revoke", certs, "thief"])
    capsys.readouterr()
    assert main(["list", certs]) == 0
    _, *rows = (line.split(maxsplit=2) for line in capsys.readouterr().out.splitlines())
    assert [row[0] for row in rows[:2]] == ["clients/shop", "members/m1"]
    assert {row[0] for row in rows[2:-1]} == {"members-ca", "clients-ca"}
    shop = x509.load_pem_x509_certificate((tmp_path / "clients" / "shop" / "client.crt").read_bytes())
    assert rows[0][1:] == [f"{shop.not_valid_after_utc:%Y-%m-%dT%H:%M:%SZ}", "expires in 6 days"]
    assert rows[-1][::2] == ["clients/thief", "revoked"]
    (tmp_path / "clients-ca.crl").write_text("garbage")
    assert main(["list", certs]) == 1
    assert "clients-ca.crl is corrupt" in capsys.readouterr().err


def test_cert_member_renewal_keeps_the_certificates_hosts(tmp_path: Path) -> None:
    certs, certificate = str(tmp_path), tmp_path / "members" / "m1" / "member.crt"
    main(["init", certs])
    main(["member", certs, "m1", "10.0.0.1"])
    before = certificate.read_bytes()
    assert main(["member", certs, "m1"]) == 0
    assert certificate.read_bytes() != before
    assert "10.0.0.1" in hosts_of(certificate)


def serials(path: Path) -> set[int]:
    return {entry.serial_number for entry in x509.load_pem_x509_crl(path.read_bytes())}


def serial(path: Path) -> int:
    return x509.load_pem_x509_certificate(path.read_bytes()).serial_number


def test_cert_revoke_writes_revocation_lists_to_each_members_directory(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    certs, client = str(tmp_path), tmp_path / "clients" / "deploy" / "client.crt"
    revoked = tmp_path / "members" / "m1" / "clients-ca.crl"
    main(["init", certs])
    main(["member", certs, "m1", "10.0.0.1"])
    main(["client", certs, "deploy"])
    stolen = serial(client)
    # The certificate is renewed before the theft is noticed, so the revocation must also cover the old one.
    main(["client", certs, "deploy"])
    main(["client", certs, "other"])
    assert main(["revoke", certs, "deploy"]) == 0
    assert "scp " + str(tmp_path / "clients-ca.crl") in capsys.readouterr().out
    assert serials(revoked) == {stolen, serial(client)}
    assert main(["revoke", certs, "clients/other"]) == 0
    assert len(serials(revoked)) == 3, "the former ones stay revoked"
    main(["member", certs, "m2", "10.0.0.2"])
    assert serials(tmp_path / "members" / "m2" / "clients-ca.crl") == serials(revoked), "new members know too"
    assert main(["revoke", certs, "m2"]) == 0
    assert serials(tmp_path / "members" / "m1" / "members-ca.crl") == {
        serial(tmp_path / "members" / "m2" / "member.crt")
    }
    authority = x509.load_pem_x509_certificate((tmp_path / "clients-ca.crt").read_bytes())
    listed = x509.load_pem_x509_crl(revoked.read_bytes())
    assert listed.is_signature_valid(authority.public_key())  # type: ignore[arg-type]


def test_cert_client_with_no_user_omits_the_common_name(tmp_path: Path) -> None:
    main(["init", str(tmp_path)])
    main(["client", str(tmp_path), "web", "--no-user"])
    certificate = x509.load_pem_x509_certificate((tmp_path / "clients" / "web" / "client.crt").read_bytes())
    assert certificate.subject.rfc4514_string() == "OU=web"


def test_cert_command_explains_usage_errors(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    # The steps run in order in one directory, so each step sees the files that earlier steps created.
    steps = [
        (["client", "deploy"], "members-ca.crt does not exist|clients-ca.crt does not exist; create it with"),
        (["init"], ""),
        (["init"], "exists already"),
        (["member", "m1"], "m1 has no certificate yet: specify its host names or IP addresses"),
        (["member", "m1", "https://10.0.0.1:2380"], "expected a host name or an IP address, without http:// and port"),
        (["client", "../deploy"], "is not a valid folder name"),
        (["client", "x" * 65], "at most 64"),
        (["revoke", "../deploy"], "has issued no certificate to ../deploy"),
        (["revoke", "nobody"], "has issued no certificate to nobody"),
        (["member", "both", "10.0.0.1"], ""),
        (["client", "both"], ""),
        (["revoke", "both"], "use clients/both or members/both"),
        (["revoke", "members/both"], ""),
    ]
    for (step, *rest), message in steps:
        code = main([step, str(tmp_path / "certs"), *rest])
        said = capsys.readouterr().err
        assert code == bool(message), (step, rest, said)
        assert not message or any(part in said for part in message.split("|")), said


def test_cert_command_tells_a_matching_rsa_key_from_a_wrong_key(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["init", str(tmp_path)]) == 0
    key = rsa.generate_private_key(65537, 2048)
    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (tmp_path / "clients-ca.key").write_bytes(secret)
    assert main(["client", str(tmp_path), "ada"]) != 0
    assert "clients-ca.key is not the key of" in capsys.readouterr().err

    ca = x509.load_pem_x509_certificate((tmp_path / "clients-ca.crt").read_bytes())
    dates = ca.not_valid_before_utc, ca.not_valid_after_utc
    matching = x509.CertificateBuilder(ca.subject, ca.subject, key.public_key(), 1, *dates).sign(key, hashes.SHA256())
    (tmp_path / "clients-ca.crt").write_bytes(matching.public_bytes(pem))
    assert main(["client", str(tmp_path), "ada"]) != 0
    advice = re.search(r"clients-ca.key is not an ECDSA key.*'kvserver cert (\w+) DIR'", capsys.readouterr().err)
    assert main([advice[1], str(tmp_path / "new")]) == 0
    assert main(["client", str(tmp_path / "new"), "ada"]) == 0


def test_cert_dir_sets_all_tls_flags(tmp_path: Path) -> None:
    config = Config.load([f"--cert-dir={tmp_path}", "--peer-key-file=other.key"], {})
    assert config.client_tls.cert_file == config.peer_tls.cert_file == str(tmp_path / "member.crt")
    assert config.client_tls.trusted_ca_file == str(tmp_path / "clients-ca.crt")
    assert config.peer_tls.trusted_ca_file == str(tmp_path / "members-ca.crt")
    assert config.client_tls.client_cert_auth
    assert config.peer_tls.key_file == "other.key", "a flag of its own counts more"


def test_issued_certificates_pass_strict_x509_verification(tmp_path: Path) -> None:
    """OpenSSL with the flags that Python 3.13 sets by default; Go's are met in ``test_foreign_clients``."""
    main(["init", str(tmp_path)])
    main(["member", str(tmp_path), "m1", "m1.example.com"])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
    context.load_verify_locations(tmp_path / "members-ca.crt")
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(tmp_path / "members" / "m1" / "member.crt", tmp_path / "members" / "m1" / "member.key")
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    ours = context.wrap_bio(back, there, server_hostname="m1.example.com")
    theirs = server.wrap_bio(there, back, server_side=True)
    for side in (ours, theirs, ours):
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            continue
    assert ours.version() == "TLSv1.3"
