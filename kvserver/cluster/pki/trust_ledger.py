"""A cluster's tokens, CAs and issued certificates, stored in its replicated settings.

    since                creation time of the first token; keeps the settings from ever being empty again
    token/<id>           the verifier of each valid token
    authority/<file>     the CA certificates and revocation lists
    issued/<serial>      the holder, for revocation: clients/NAME or members/NAME, and the member ID
    expires/<serial>     the expiry as a Unix timestamp; some stored client certificates have none

After a restore, the ledger knows only the certificates that were issued before the last ``kvserver cert save``, and
those that machines obtained by renewing them. Only these certificates can be revoked by name.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from urllib.parse import quote

from kvserver.cluster.bootstrap.join_tokens import Verifier
from kvserver.cluster.ca import CLIENTS_CA, MEMBERS_CA, PUBLIC, PemFiles, only, serial_of
from kvserver.node.core import log_records
from kvserver.node.core.engine import Engine
from kvserver.node.service import outcome
from kvserver.security.cert_directory import ISSUED, Listed, expiry_of
from kvserver.security.revocation import lineage_of, revoked_serials
from kvserver.security.settings import AUTHORITY, CLIENTS_REVOKED, MEMBERS_REVOKED

SINCE, TOKEN, _ISSUED, _EXPIRES = "since", "token/", "issued/", "expires/"

FORMER_MEMBER = -1
"""Placeholder for a member ID: the certificate predates a restore, so no current member uses it."""

UNRECORDED = (
    "This cluster was restored: certificates issued after the last 'kvserver cert save' may be unknown to it, and stay "
    "valid until they expire or the CAs are replaced"
)


def holder_of(kind: str, name: str) -> str:
    """Return the holder name, without whitespace, for one of the ``clients`` or ``members``."""
    return f"{kind}/{quote(name, safe='@')}"


def authority_settings(files: Mapping[str, str], member_id: int = 0) -> dict[str, str]:
    """Return the settings for a set of CA files, excluding keys. Issued certificates are assigned ``member_id``."""
    settings = {AUTHORITY + name: text for name, text in only(files, PUBLIC).items()}
    for holder, serial, *expiry in filter(None, map(str.split, files.get(ISSUED, "").splitlines())):
        settings[f"{_ISSUED}{int(serial, 16):x}"] = f"{holder} {member_id:x}"
        if expiry:
            settings[f"{_EXPIRES}{int(serial, 16):x}"] = str(int(expiry[0]))
    return settings


class TrustLedger:
    """Reads and writes the trust settings on one member. Methods that need the cluster raise ``KvError``."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    @property
    def has_begun(self) -> bool:
        """Whether the cluster has ever had a token, according to this member's applied state."""
        return SINCE in self._engine.machine.membership.settings

    def tokens(self) -> list[Verifier]:
        """Return the valid tokens, oldest first."""
        return sorted(map(Verifier.decode, self._below(TOKEN).values()), key=lambda token: token.created)

    def authorities(self) -> PemFiles:
        """Return the public CA files. Empty if the cluster has no CAs."""
        return only(self._below(AUTHORITY), PUBLIC)

    def issued(self) -> list[tuple[int, str, int]]:
        """Return the serial number, holder and member ID (0 if none) of each issued certificate."""
        entries = ((serial, *text.split()) for serial, text in self._below(_ISSUED).items())
        return [(int(serial, 16), holder, int(member_id, 16)) for serial, holder, member_id in entries]

    @property
    def is_restored(self) -> bool:
        """Whether the list of issued certificates was restored from a saved copy, which may have been out of date."""
        return any(member_id == FORMER_MEMBER for _, _, member_id in self.issued())

    def issued_text(self) -> str:
        """Return the list of issued certificates as :func:`authority_settings` reads it."""
        expiries = self._below(_EXPIRES)
        lines = (f"{holder} {serial:x} {expiries.get(f'{serial:x}', '')}" for serial, holder, _ in self.issued())
        return "".join(f"{line.rstrip()}\n" for line in lines)

    def listed(self) -> list[Listed]:
        """Return the CAs and every certificate that they are known to have issued."""
        files, expiries = self.authorities(), self._below(_EXPIRES)
        lists = only(files, (MEMBERS_REVOKED, CLIENTS_REVOKED)).values()
        revoked = {lineage_of(serial) for text in lists for serial in revoked_serials(text.encode())}
        authorities = [
            Listed(name.removesuffix(".crt"), expiry_of(files[name].encode())) for name in (MEMBERS_CA, CLIENTS_CA)
        ]
        return authorities + [
            Listed(holder, int(expiries.get(f"{serial:x}", 0)), lineage_of(serial) in revoked)
            for serial, holder, _ in self.issued()
        ]

    async def catch_up(self) -> None:
        """Wait until this member has applied all previously acknowledged changes."""
        await outcome(lambda _, done: self._engine.read(lambda error: done(error or b""), is_internal=True), b"")

    async def note_issued(self, certificates: Iterable[str], holder: str, member_id: int = 0) -> None:
        """Record the holder of these certificates, unless already recorded."""
        entries: dict[str, str] = {}
        for certificate in certificates:
            serial = f"{serial_of(certificate):x}"
            expiry = expiry_of(certificate.encode())
            entries |= {_ISSUED + serial: f"{holder} {member_id:x}", _EXPIRES + serial: str(expiry)}
        if any(name not in self._engine.machine.membership.settings for name in entries):
            await self.change(entries)

    async def begin(self, settings: Mapping[str, str | None]) -> None:
        """Write the initial settings, unless another member has already written them."""
        await self._propose({SINCE: str(int(time.time())), **settings}, {SINCE: None})

    async def change(self, changes: Mapping[str, str | None], expected: Mapping[str, str | None] | None = None) -> None:
        """Change settings. The arguments are those of ``log_records.encode_settings``."""
        if self.has_begun:
            await self._propose(changes, expected)
        else:
            await self.begin(changes)

    async def _propose(self, changes: Mapping[str, str | None], expected: Mapping[str, str | None] | None) -> None:
        encoded = log_records.encode_settings(changes, expected)
        await outcome(lambda raw, done: self._engine.propose(log_records.SETTINGS, raw, None, done), encoded)

    def _below(self, prefix: str) -> dict[str, str]:
        settings = self._engine.machine.membership.settings
        return {name.removeprefix(prefix): text for name, text in settings.items() if name.startswith(prefix)}
