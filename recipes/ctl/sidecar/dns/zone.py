"""The DNS records of the domain. Names follow Consul's conventions:

==========================  ===============================================================
``web.service``             A, AAAA, SRV and TXT of the instances of ``web`` that are up
``blue.web.service``        only those with the tag ``blue``; a tag may contain dots
``_web._tcp.service``       same as ``web.service`` (RFC 2782); likewise ``_udp`` and, for a tag, ``_web._blue``
``0a000005.addr``           10.0.0.5: the target of an SRV record has to be a name
==========================  ===============================================================

Empty non-terminals exist, because NXDOMAIN would also deny the names under them (RFC 8020).

Host names are flattened into addresses. A CNAME could name only one instance, and cannot coexist with the service's
SRV and TXT records (RFC 1034, 3.6.2).
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from ipaddress import ip_address

import dns.name
from dns.rdata import Rdata
from dns.rdataclass import IN
from dns.rdatatype import RdataType
from dns.rdtypes.ANY.NS import NS
from dns.rdtypes.ANY.SOA import SOA
from dns.rdtypes.ANY.TXT import TXT
from dns.rdtypes.IN.A import A
from dns.rdtypes.IN.AAAA import AAAA
from dns.rdtypes.IN.SRV import SRV

from recipes.client.key_ranges import to_bytes
from recipes.ctl.sidecar.backends import Backend, read_backend, service_of
from recipes.ctl.sidecar.resolver import IpAddress, parse_ip

WEIGHT = 2560
"""SRV weight for a weight of 1.0, or for a service's smallest weight if lower. haproxy divides by 256, rounding up."""

TEXT_STRINGS_MAX = 64
"""Maximum strings in one instance's TXT record. All records must fit in a 64 KiB message."""

HOST_NAMES = b"."
"""The cache subject for names whose records depend on instances' host names. Any change may affect them."""

_DESCRIPTIONS = (RdataType.SRV, RdataType.TXT)
_STRING_BYTES = 255
_HEXADECIMAL = re.compile(rb"[0-9a-f]{8}|[0-9a-f]{32}")


class ServiceZone:
    """The registered services as a DNS zone.

    Args:
        domain: The zone's domain name.
        ttl: The TTL of all records, in seconds.
        resolve: Returns the known addresses of one of the :meth:`external_hosts`, without blocking.

    Attributes:
        origin: The domain.
        ttl: How long a response may be cached, in seconds. Also applies to negative responses.
        soa: The zone's SOA record. Its serial is constant, because there are no zone transfers.
    """

    def __init__(self, domain: str, ttl: int, resolve: Callable[[str], Sequence[IpAddress]]) -> None:
        self._resolve = resolve
        self._own_suffixes = (f".service.{domain}", f".addr.{domain}")
        self.origin = dns.name.from_text(domain)
        self.ttl = ttl
        server, mailbox = (dns.name.from_text(label, self.origin) for label in ("ns", "hostmaster"))
        self.soa = SOA(IN, RdataType.SOA, server, mailbox, 1, 3600, 600, 86400, ttl)
        self._apex = [self.soa, NS(IN, RdataType.NS, server)]
        self._services: dict[bytes, dict[str, Backend | None]] = {}
        self._parents: Counter[bytes] = Counter()
        self._external: dict[str, str] = {}

    def update(self, key: str, value: bytes | None) -> set[bytes]:
        """Apply a registration, or remove it if ``value`` is None. Return the :meth:`subject` of each affected name."""
        service = to_bytes(service_of(key)).lower()
        instances = self._services.setdefault(service, {})
        old = _parents(service, instances.pop(key)) if key in instances else []
        new = []
        self._external.pop(key, None)
        if value is not None:
            backend = instances[key] = read_backend(key, value)
            new = _parents(service, backend)
            if backend and self._is_external(backend.host):
                self._external[key] = backend.host
        if not instances:
            del self._services[service]
        self._parents.update(new)
        for parent in old:
            self._parents[parent] -= 1
            if not self._parents[parent]:
                del self._parents[parent]
        return {HOST_NAMES, *(name.rpartition(b".")[2] for name in (service, *old, *new))}

    def external_hosts(self) -> set[str]:
        """Return the instances' host names that this zone cannot resolve by itself."""
        return set(self._external.values())

    def subject(self, name: dns.name.Name) -> bytes:
        """Return the last label of the services on which a name's records depend, or :data:`HOST_NAMES`."""
        match self._labels(name):
            case [*labels, b"service"] if labels:
                if any(one.host and not parse_ip(one.host) for one in self._backends(labels) or ()):
                    return HOST_NAMES
                return labels[-1].rpartition(b".")[2]
        return b""

    def records(self, name: dns.name.Name, kind: RdataType) -> list[Rdata] | None:
        """Return the records of a name in the domain; None if there is no such name."""
        found: Iterable[Rdata]
        match self._labels(name):
            case []:
                found = self._apex
            case [b"service" | b"addr" | b"ns"]:
                found = ()
            case [label, b"addr"] if _HEXADECIMAL.fullmatch(label):
                found = self.addresses(name)
            case [*labels, b"service"] if (backends := self._backends(labels)) is not None:
                found = self._describe(backends, kind) if kind in _DESCRIPTIONS else self.addresses(name)
            case _:
                return None
        return [one for one in dict.fromkeys(found) if kind in (RdataType.ANY, one.rdtype)]

    def addresses(self, name: dns.name.Name) -> list[Rdata]:
        """Return the A and AAAA records of a name in the domain, or of an instance's host name."""
        text = name.to_text(omit_final_dot=True).lower()
        hosts = [text, f"{text}."] if self._is_external(text) else self._hosts(name)
        found = (address for host in hosts for address in self._ips(host))
        return list(map(_address_record, dict.fromkeys(found)))

    def is_unresolved(self, name: dns.name.Name) -> bool:
        """Return whether a name maps to hosts of which none has a known address."""
        hosts = self._hosts(name)
        return bool(hosts) and not any(map(self._ips, hosts))

    def _ips(self, host: str) -> Sequence[IpAddress]:
        return [address] if (address := parse_ip(host)) else self._resolve(host)

    def _is_external(self, host: str) -> bool:
        return bool(host) and not self._is_own(host) and not parse_ip(host)

    def _is_own(self, host: str) -> bool:
        return host.removesuffix(".").endswith(self._own_suffixes)

    def _hosts(self, name: dns.name.Name) -> list[str]:
        """Return the IP addresses and external hosts for a name. Services may refer to each other, even in cycles."""
        hosts, names = [], [name]
        # The loop appends to `names`, and so visits the names that it discovers too.
        for each in names:
            match self._labels(each):
                case [label, b"addr"] if _HEXADECIMAL.fullmatch(label):
                    hosts.append(str(ip_address(bytes.fromhex(label.decode()))))
                case [*labels, b"service"] if labels:
                    for host in (one.host for one in self._backends(labels) or () if one.host):
                        if not self._is_own(host):
                            hosts.append(host)
                        elif (alias := dns.name.from_text(host)) not in names:
                            names.append(alias)
        return hosts

    def _labels(self, name: dns.name.Name) -> list[bytes]:
        """Return the lowercased labels before the domain, with RFC 2782 names converted to the plain form."""
        labels = [label.lower() for label in name.relativize(self.origin).labels]
        marked = [place for place, label in enumerate(labels) if label.startswith(b"_")]
        if len(marked) < 2 or marked[0] != 0 or labels[-1] != b"service":
            return labels
        service, tag = labels[: marked[-1]], labels[marked[-1] : -1]
        tag = [] if tag in ([b"_tcp"], [b"_udp"]) else [tag[0][1:], *tag[1:]]
        return [*tag, service[0][1:], *service[1:], b"service"]

    def _backends(self, labels: Sequence[bytes]) -> list[Backend] | None:
        """Return the instances that the labels select: by service name, or else by tag and service name."""
        whole = b".".join(labels)
        if whole in self._services:
            return [one for one in self._services[whole].values() if one]
        exists = whole in self._parents or (len(labels) == 1 and whole.startswith(b"_"))
        found = []
        for cut in range(1, len(labels)):
            if instances := self._services.get(b".".join(labels[cut:])):
                wanted = b".".join(labels[:cut])
                tagged = [(tag, one) for one in instances.values() if one for tag in _tags(one)]
                found += [one for tag, one in tagged if tag == wanted]
                exists |= cut == 1 or any(tag.endswith(b"." + wanted) for tag, _ in tagged)
        return found if found or exists else None

    def _describe(self, backends: Sequence[Backend], kind: RdataType) -> Iterable[Rdata]:
        if kind == RdataType.TXT:
            return map(_text_record, backends)
        reachable = [one for one in backends if one.port]
        weights = [one.weight for one in reachable]
        largest = max(weights, default=1)
        top = min(0xFFFF, WEIGHT * largest / min([1, *weights]))
        return (
            SRV(IN, kind, 1, max(1, round(one.weight / largest * top)), one.port, self._target(one))
            for one in reachable
        )

    def _target(self, backend: Backend) -> dns.name.Name:
        if address := parse_ip(backend.host):
            return dns.name.from_text(f"{address.packed.hex()}.addr", self.origin)
        return dns.name.from_text(backend.host)


def _tags(backend: Backend) -> list[bytes]:
    return [to_bytes(tag).lower() for tag in backend.tags]


def _parents(service: bytes, backend: Backend | None) -> list[bytes]:
    """Return the intermediate names that exist because a service's name or a tag contains dots."""
    names = [service, *(b"_._" + tag for tag in (_tags(backend) if backend else ()) if b"." in tag)]
    return [name[place + 1 :] for name in names for place, byte in enumerate(name) if byte == ord(".")]


def _address_record(address: IpAddress) -> Rdata:
    return A(IN, RdataType.A, str(address)) if address.version == 4 else AAAA(IN, RdataType.AAAA, str(address))


def _text_record(backend: Backend) -> Rdata:
    """Return a TXT record of ``name=value`` strings (RFC 6763, 6.3), omitting those that are too long."""
    pairs = [("id", backend.id), ("address", backend.address), ("version", backend.version), *backend.metadata.items()]
    strings = [text for name, value in pairs if value and len(text := to_bytes(f"{name}={value}")) <= _STRING_BYTES]
    return TXT(IN, RdataType.TXT, strings[:TEXT_STRINGS_MAX] or [b""])
