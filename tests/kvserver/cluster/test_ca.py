"""The certificates that a cluster's authorities issue to a machine."""

from __future__ import annotations

import pytest
from cryptography import x509

from kvserver.cluster.ca import Authorities, SigningRequest, new_authorities
from kvserver.security.issuing import new_key, public_key_of


@pytest.mark.parametrize(
    ("name", "expected"),
    [("m" * 64, "m" * 64), ("m" * 65, "m" * 64), ("m" * 63 + "é", "m" * 63)],
    ids=["longest", "too long", "character across the limit"],
)
def test_member_certificate_has_as_much_of_the_name_as_x509_allows(name: str, expected: str) -> None:
    key = public_key_of(new_key()).decode()
    files = Authorities(new_authorities(1)).sign_machine(SigningRequest(name, [], key, key))
    subject = x509.load_pem_x509_certificate(files["member.crt"].encode()).subject
    assert [one.value for one in subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)] == [expected]
