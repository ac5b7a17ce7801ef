"""The records of the domain. The names are those that Consul has made known:

==========================  ===============================================================
``web.service``             A, AAAA, SRV and TXT of the instances of ``web`` that want calls
``blue.web.service``        of those with the tag ``blue``
``_web._tcp.service``       as ``web.service`` (RFC 2782); so are ``_udp`` and, for a tag, ``_web._blue``
``0a000005.addr``           10.0.0.5: the target of an SRV record has to be a name
==========================  ===============================================================

A name with names below it exists, since NXDOMAIN would deny those too (RFC 8020).
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address

import dns.name
from dns.rdata import Rdata
from dns.rdataclass import IN
from dns.rdatatype import RdataType
from dns.rdtypes.ANY.CNAME import CNAME
from dns.rdtypes.ANY.NS import NS
from dns.rdtypes.ANY.SOA import SOA
from dns.rdtypes.ANY.TXT import TXT
from dns.rdtypes.IN.A import A
from dns.rdtypes.IN.AAAA import AAAA
from dns.rdtypes.IN.SRV import SRV

from recipes.client.keys import to_bytes
from recipes.ctl.sidecar.backends import Backend, read_backend, service_of

WEIGHT = 2560
"""The SRV weight of our 1.0. haproxy divides by 256, so smaller numbers would all be the same to it."""

TEXT_STRINGS_MAX = 64
"""Strings in the TXT record of one instance: a message has 64 KiB for all."""

_STRING_BYTES = 255
_HEXADECIMAL = re.compile(rb"[0-9a-f]{8}|[0-9a-f]{32}")


class ServiceZone:
    """The services as a DNS zone.

    Attributes:
        origin: The domain.
        ttl: Seconds for which an answer may be kept, a negative one too.
        soa: The zone's SOA record. Its serial stays, since there are no transfers.
    """

    def __init__(self, domain: str, ttl: int) -> None:
        self.origin = dns.name.from_text(domain)
        self.ttl = ttl
        server, mailbox = (dns.name.from_text(label, self.origin) for label in ("ns", "hostmaster"))
        self.soa = SOA(IN, RdataType.SOA, server, mailbox, 1, 3600, 600, 86400, ttl)
        self._apex = [self.soa, NS(IN, RdataType.NS, server)]
        self._services: dict[bytes, dict[str, Backend | None]] = {}
        self._parents: Counter[bytes] = Counter()

    def update(self, key: str, value: bytes | None) -> bytes:
        """Take a registration, or with None its end; return the :meth:`subject` of the names that it concerns."""
        service = to_bytes(service_of(key)).lower()
        labels = service.split(b".")
        instances = self._services.setdefault(service, {})
        if len(labels) > 1 and (key in instances) == (value is None):
            parents = Counter(b".".join(labels[start:]) for start in range(1, len(labels)))
            self._parents = self._parents - parents if value is None else self._parents + parents
        if value is None:
            instances.pop(key, None)
        else:
            instances[key] = read_backend(key, value)
        if not instances:
            del self._services[service]
        return labels[-1]

    def subject(self, name: dns.name.Name) -> bytes:
        """Return the last label of the services on which a name's records depend."""
        match self._labels(name):
            case [*_, label, b"service"]:
                return label.rpartition(b".")[2]
        return b""

    def records(self, name: dns.name.Name, kind: RdataType) -> list[Rdata] | None:
        """Return the records of a name in the domain; None if there is no such name."""
        found: Iterable[Rdata]
        match self._labels(name):
            case []:
                found = self._apex
            case [b"service" | b"addr" | b"ns"]:
                found = ()
            case [_, b"addr"] if (address := self.address(name)) is not None:
                found = [address]
            case [*labels, b"service"] if (backends := self._backends(labels)) is not None:
                found = self._describe(backends, kind)
            case _:
                return None
        return [one for one in dict.fromkeys(found) if kind == RdataType.ANY or one.rdtype in (kind, RdataType.CNAME)]

    def address(self, name: dns.name.Name) -> Rdata | None:
        """Return the address that a name below ``addr`` stands for; None for any other name."""
        match self._labels(name):
            case [label, b"addr"] if _HEXADECIMAL.fullmatch(label):
                return _address_record(ip_address(bytes.fromhex(label.decode())))
        return None

    def _labels(self, name: dns.name.Name) -> list[bytes]:
        """Return the labels before the domain in small letters, those of RFC 2782 in the plain form."""
        labels = [label.lower() for label in name.relativize(self.origin).labels]
        match labels:
            case [first, *rest, tag, b"service"] if first.startswith(b"_") and tag.startswith(b"_"):
                return [*([] if tag in (b"_tcp", b"_udp") else [tag[1:]]), first[1:], *rest, b"service"]
        return labels

    def _backends(self, labels: Sequence[bytes]) -> list[Backend] | None:
        whole = b".".join(labels)
        if whole in self._services:
            return [one for one in self._services[whole].values() if one]
        if (instances := self._services.get(b".".join(labels[1:]))) and len(labels) > 1:
            return [one for one in instances.values() if one and labels[0] in map(bytes.lower, map(to_bytes, one.tags))]
        return [] if whole in self._parents or (len(labels) == 1 and whole.startswith(b"_")) else None

    def _describe(self, backends: Sequence[Backend], kind: RdataType) -> Iterable[Rdata]:
        if kind == RdataType.SRV:
            reachable = [one for one in backends if one.port]
            scale = min([WEIGHT, *(0xFFFF / one.weight for one in reachable)])
            return (SRV(IN, kind, 1, max(1, int(one.weight * scale)), one.port, self._target(one)) for one in reachable)
        if kind == RdataType.TXT:
            return map(_text_record, backends)
        addresses = [_address_record(address) for one in backends if (address := _ip(one.host))]
        hosts = [one.host for one in backends if one.host]
        if hosts and not addresses:  # an alias can have only one target, and no address beside it
            return [CNAME(IN, RdataType.CNAME, dns.name.from_text(min(hosts)))]
        return addresses

    def _target(self, backend: Backend) -> dns.name.Name:
        if address := _ip(backend.host):
            return dns.name.from_text(f"{address.packed.hex()}.addr", self.origin)
        return dns.name.from_text(backend.host)


def _ip(host: str) -> IPv4Address | IPv6Address | None:
    try:
        return ip_address(host)
    except ValueError:
        return None


def _address_record(address: IPv4Address | IPv6Address) -> Rdata:
    return A(IN, RdataType.A, str(address)) if address.version == 4 else AAAA(IN, RdataType.AAAA, str(address))


def _text_record(backend: Backend) -> Rdata:
    """Return ``name=value`` strings (RFC 6763, 6.3), without those that are too long for one."""
    pairs = [("id", backend.id), ("address", backend.address), ("version", backend.version), *backend.metadata.items()]
    strings = [text for name, value in pairs if value and len(text := to_bytes(f"{name}={value}")) <= _STRING_BYTES]
    return TXT(IN, RdataType.TXT, strings[:TEXT_STRINGS_MAX] or [b""])
