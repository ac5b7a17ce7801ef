"""Ten failures on a secured cluster. Each is made, looked up by the words on the screen, and repaired."""

from __future__ import annotations

import shlex
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from kvserver.errors import TROUBLESHOOTING
from tests.docs.guides.reader import DOCS, Reader, sections


def as_client(name: str) -> str:
    """Return the variables with which a command shows a client's certificate."""
    return f"ETCDCTL_CERT=certs/clients/{name}/client.crt ETCDCTL_KEY=certs/clients/{name}/client.key"


def look_up(screen: str, words: str, section: str) -> None:
    """Check that the screen shows the words and names the page, and that a search there finds that section alone."""
    assert words in screen, screen
    assert TROUBLESHOOTING in screen, screen
    found = [name for name, text in sections(DOCS.parent / TROUBLESHOOTING).items() if words in text]
    assert found == [f"messages#{section}"]


def on_terminal(reader: Reader, command: str) -> str:
    """Return what a failing command shows on a terminal."""
    done = reader.desk.attempt(f"script --quiet --return --command {shlex.quote(command)} /dev/null")
    assert done.returncode, done.stdout
    return done.stdout


def look_up_log(reader: Reader, member: str, words: str, section: str) -> None:
    """Wait for a line in a member's log, and look it up."""
    look_up(reader.site[member].until(f"journalctl -u kvserver -o cat | grep -F {shlex.quote(words)}"), words, section)


def full_quota(reader: Reader) -> None:
    reader.type("# on every member\necho ETCD_QUOTA_BACKEND_BYTES=1000000 >> /etc/kvserver.env")
    reader.type("# on every member\nsystemctl restart kvserver")
    fill = "for n in 1 2 3; do head -c 600000 /dev/zero | kvctl put big/$n || exit; done"
    look_up(on_terminal(reader, fill), "database space exceeded", "quota-full")
    reader.follow("troubleshooting#quota-full")
    # All stored data is live, so reclaiming space does not help, and the quota has to be raised.
    look_up(on_terminal(reader, fill), "database space exceeded", "quota-full")
    reader.follow("troubleshooting#raise-the-quota")
    reader.desk.run(f"{fill}; kvctl del --prefix big/")


def full_disk(reader: Reader) -> None:
    member = reader.site["node3"]
    member.run(
        "systemctl stop kvserver; cd /var/lib; mv kvserver moved; mkdir kvserver\n"
        "mount -t tmpfs -o size=160m none kvserver; cp -a --sparse=always moved/. kvserver; systemctl start kvserver"
    )
    # The write-ahead log preallocates disk space. Freeing that space saves the test from writing a whole segment.
    member.run("for file in /var/lib/kvserver/member/wal/*.wal; do fallocate --dig-holes $file; done")
    assert "No space left" in member.attempt("cat /dev/zero > /var/lib/kvserver/ballast").stdout
    reader.desk.until("head -c 900000 /dev/urandom | kvctl put big")
    look_up_log(reader, "node3", "cannot write the write-ahead log", "disk-full-or-failing")
    member.run("rm /var/lib/kvserver/ballast; systemctl restart kvserver")


def expired_certificate(reader: Reader) -> None:
    file = reader.site["node1"].root / "etc/kvserver/member.crt"
    old = x509.load_pem_x509_certificate(file.read_bytes())
    key = serialization.load_pem_private_key(reader.desk.run("cat certs/members-ca.key").encode(), None)
    ended = datetime.now(UTC) - timedelta(days=1)
    builder = x509.CertificateBuilder(
        old.issuer, old.subject, old.public_key(), 1, ended - timedelta(days=1), ended, list(old.extensions)
    )
    file.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
    screen = on_terminal(reader, "ETCDCTL_ENDPOINTS=10.0.0.1:2379 kvctl get greeting --command-timeout=2s")
    look_up(screen, "certificate has expired", "certificate-expired")
    reader.follow("secure-a-cluster#renew-certificates-in-a-static-cluster")


def unreachable_member(reader: Reader) -> None:
    # Clear the journal, because each earlier restart has logged the message that this check looks for.
    reader.site["node1"].run("journalctl --rotate --vacuum-size=1")
    reader.site["node3"].run("systemctl stop kvserver")
    screen = on_terminal(reader, "kvctl endpoint health --command-timeout=2s")
    look_up(screen, "is unhealthy", "no-response")
    look_up_log(reader, "node1", "cannot be reached", "member-unreachable")
    reader.site["node3"].run("systemctl start kvserver")


def lost_majority(reader: Reader) -> None:
    for name in ("node2", "node3"):
        reader.site[name].run("systemctl stop kvserver")
    reader.desk.until("ETCDCTL_ENDPOINTS=10.0.0.1:2379 kvctl endpoint status | grep 'no leader'")
    look_up(on_terminal(reader, "kvctl put a b --command-timeout=1s"), "context deadline exceeded", "no-response")
    look_up(on_terminal(reader, "kvctl endpoint status --command-timeout=1s"), "etcdserver: no leader", "quorum-lost")
    reader.type("# on every member\nsystemctl start kvserver")


def wrong_clock(reader: Reader) -> None:
    # Containers share the kernel's clock, so the program patches time.time() instead.
    program = (
        "import logging, time; logging.basicConfig(); right = time.time; time.time = lambda: right() + 3600\n"
        "from recipes.sync import Client, Queue\n"
        "with Client.from_env() as kv: Queue(kv, 'mail').put('later', delay=60)"
    )
    screen = reader.desk.run(f"/opt/kvserver/bin/python -c {shlex.quote(program)}")
    look_up(screen, "the servers' time", "clock-skew")


def two_members_with_one_name(reader: Reader) -> None:
    command = "env $(cat /etc/kvserver.env) ETCD_NAME=node1 ETCD_DATA_DIR=twin kvserver"
    member = reader.site["node2"]
    member.run("systemctl stop kvserver")
    look_up(member.attempt(command).stdout, "but missing from --initial-advertise-peer-urls", "duplicate-member-name")
    member.run("systemctl start kvserver")


def revoked_client(reader: Reader) -> None:
    reader.follow("secure-a-cluster#revoke-certificates-in-a-static-cluster")
    command = f"ETCDCTL_ENDPOINTS=10.0.0.1:2379 {as_client('shop')} kvctl put a b --command-timeout=2s"
    look_up(on_terminal(reader, command), "closed after the TLS handshake", "certificate-revoked")
    look_up_log(reader, "node1", "certificate that was revoked", "certificate-revoked")


def compacted_revision(reader: Reader) -> None:
    reader.desk.run("kvctl put a b")
    reader.follow("troubleshooting#quota-full")
    look_up(on_terminal(reader, "kvctl get a --rev=1"), "required revision has been compacted", "revision-compacted")


def wrong_password(reader: Reader) -> None:
    reader.follow("secure-a-cluster#enable-authentication")
    look_up(on_terminal(reader, "kvctl --user root:guess get a"), "authentication failed", "authentication-fails")
    program = "from recipes.sync import Client; Client.from_env().get('a')"
    screen = on_terminal(reader, f"ETCDCTL_USER=root:guess /opt/kvserver/bin/python -c {shlex.quote(program)}")
    look_up(screen, "authentication failed", "authentication-fails")


FAILURES = [
    full_quota,
    full_disk,
    expired_certificate,
    unreachable_member,
    lost_majority,
    wrong_clock,
    two_members_with_one_name,
    revoked_client,
    compacted_revision,
    wrong_password,
]
