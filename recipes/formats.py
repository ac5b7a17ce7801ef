"""How the record of an instance is written: our own way, and two that others read and write.

===============  ============================  =====================================================================
format           key                           value, JSON
===============  ============================  =====================================================================
``native``       ``services/<service>/<id>``   ``address``, ``metadata``, ``weight``, ``tags``, ``version``,
                                               ``status``, and ``wish`` while there is one
``grpc-naming``  ``<service>/<id>``            ``Op`` (0), ``Addr``, ``Metadata``: what Go's ``naming/endpoints``
                                               manager writes and its gRPC resolver reads (``etcd:///<service>``)
``skydns``       ``/skydns/<domain>/<id>``     ``host``, ``port``, ``weight``, ``ttl``: what CoreDNS answers A, AAAA and
                                               SRV questions with; the domain's labels stand in reverse
                 ``/skydns/<domain>/_<id>``    ``text``, ``ttl``: what CoreDNS answers TXT questions with, for an
                                               instance whose metadata has ``text``
===============  ============================  =====================================================================

The readers of the last two take every record for an instance that wants calls. So there an instance that is draining or
down has no record at all. What a format has no place for is left out: ``skydns`` keeps of the metadata only ``text``.

Keys are below the client's namespace; a resolver or a DNS server looks for them at the top, so give them a client
without one.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from ipaddress import ip_address
from types import MappingProxyType
from typing import Literal, Protocol, TypeAlias

import orjson

from recipes._base.instance import Instance, Status

ROOT = "services/"
"""What the keys of all registrations in our own format begin with."""

SKYDNS_WEIGHT = 100
"""The weight that CoreDNS takes for a record without one; our 1.0."""


class NoInstanceRecordError(ValueError):
    """A record that belongs beside the instances, and is none itself."""


FormatName: TypeAlias = Literal["native", "grpc-naming", "skydns"]


class Format(Protocol):
    """Writes and reads the records of instances."""

    def prefix(self, service: str) -> str:
        """Return what the keys of a service's instances begin with; the instance's id follows.

        Raises:
            ValueError: the format cannot have a service of this name.
        """
        ...

    def encode(self, instance: Instance, ttl: int) -> bytes | None:
        """Return the value of an instance's key; None when the instance is not to have one now.

        Args:
            instance: The instance.
            ttl: Seconds for which the record holds.

        Raises:
            ValueError: the format cannot say this.
        """
        ...

    def decode(self, service: str, instance_id: str, value: bytes) -> Instance:
        """Read the value of an instance's key.

        Raises:
            NoInstanceRecordError: the record belongs beside the instances, and is none itself.
            ValueError: the value is no record of an instance; the message says what is wrong.
        """
        ...


class Native:
    """Our own format; readers ignore fields they do not know, and take the defaults for those that are missing."""

    def prefix(self, service: str) -> str:
        """Return ``services/<service>/``.

        >>> Native().prefix("payments")
        'services/payments/'
        """
        if not service or "/" in service:
            raise ValueError(f"service name {service!r}: give a name without slashes")
        return f"{ROOT}{service}/"

    def encode(self, instance: Instance, ttl: int) -> bytes | None:
        """Return the record as JSON."""
        record = {"address": instance.address, **_details(instance), "status": instance.status.value}
        if instance.wish is not None:
            record["wish"] = instance.wish.value
        return orjson.dumps(record, option=orjson.OPT_SORT_KEYS)

    def decode(self, service: str, instance_id: str, value: bytes) -> Instance:
        """Read a record."""
        record = _object(value)
        status, wish = (record.get(name) for name in ("status", "wish"))
        instance = _instance(service, instance_id, record.get("address"), record, Status(str(status or "up")))
        return replace(instance, wish=Status(str(wish))) if wish else instance


class GrpcNaming:
    """The format of Go's ``go.etcd.io/etcd/client/v3/naming/endpoints``.

    ``Metadata`` is a text or null, since Go's gRPC compares it with ``==`` and panics at an object (etcd #19700); the
    text is JSON with the fields of our own format.
    """

    def prefix(self, service: str) -> str:
        """Return ``<service>/``.

        >>> GrpcNaming().prefix("prod/payments")
        'prod/payments/'
        """
        if not service.strip("/") or service != service.strip("/"):
            raise ValueError(f"service name {service!r}: give a name that neither begins nor ends with a slash")
        return f"{service}/"

    def encode(self, instance: Instance, ttl: int) -> bytes | None:
        """Return the update that Go's manager would write.

        >>> GrpcNaming().encode(Instance("payments", "1", "10.0.0.5:8443"), 10)
        b'{"Op":0,"Addr":"10.0.0.5:8443","Metadata":null}'
        """
        if instance.status is not Status.UP:
            return None
        details = _details(instance)
        told = None
        if details != _details(Instance("", "", "-")):
            told = orjson.dumps(details, option=orjson.OPT_SORT_KEYS).decode()
        return orjson.dumps({"Op": 0, "Addr": instance.address, "Metadata": told})

    def decode(self, service: str, instance_id: str, value: bytes) -> Instance:
        """Read an update; an object or text that another program wrote as ``Metadata`` becomes our metadata."""
        record = _object(value)
        if record.get("Op"):
            raise ValueError("the record is a deletion (Op 1)")
        told = record.get("Metadata")
        details: dict[str, object] = {}
        if isinstance(told, dict):
            details = {"metadata": told}
        elif told is not None:
            details = {"metadata": {"metadata": told}}
            if isinstance(told, str) and told.startswith("{"):
                try:
                    details = _object(told.encode())
                except ValueError:
                    pass  # a text that only looks like JSON
        return _instance(service, instance_id, record.get("Addr"), details, Status.UP)


class SkyDns:
    """The format of CoreDNS's ``etcd`` plugin, and of SkyDNS before it.

    CoreDNS takes a record with an IP address for A or AAAA, one with a host name for CNAME, and only one without either
    for TXT; a host name together with a text is in no answer. So the text of an instance has a record of its own.

    Args:
        path: The plugin's ``path``.
    """

    def __init__(self, path: str = "/skydns") -> None:
        self._path = path.strip("/")

    def prefix(self, service: str) -> str:
        """Return the key of a domain.

        >>> SkyDns().prefix("payments.example.local")
        '/skydns/local/example/payments/'
        """
        labels = service.rstrip(".").lower().split(".")
        if not all(labels) or "/" in service:
            raise ValueError(f"service name {service!r}: give a domain name, for example 'payments.example.local'")
        return "/" + "/".join((self._path, *reversed(labels))) + "/"

    def label(self, instance_id: str) -> str:
        """Return an instance's id as part of a domain name: in small letters, which CoreDNS makes of every question.

        Raises:
            ValueError: it cannot be part of a domain name.

        >>> SkyDns().label("Web-1")
        'web-1'
        """
        if not instance_id or not all(part.isalnum() for part in instance_id.split("-")):
            raise ValueError(f"instance id {instance_id!r}: it becomes part of a domain name, give letters and digits")
        return instance_id.lower()

    def encode(self, instance: Instance, ttl: int) -> bytes | None:
        """Return the record.

        >>> SkyDns().encode(Instance("payments.example.local", "a", "10.0.0.5:8443"), 10)
        b'{"host":"10.0.0.5","port":8443,"weight":100,"ttl":10}'
        """
        self.label(instance.id)
        if instance.status is not Status.UP:
            return None
        host, port = _host_and_port(instance.address)
        record: dict[str, object] = {"host": host}
        if port:
            record["port"] = port
        # Without a ttl CoreDNS would take the lease's id for one.
        record |= {"weight": max(1, round(instance.weight * SKYDNS_WEIGHT)), "ttl": ttl}
        if text := instance.metadata.get("text"):
            if _is_ip(host):  # older programs look for it here; CoreDNS does not mind
                record["text"] = text
            record["metadata"] = {"text": text}  # CoreDNS passes it over
        return orjson.dumps(record)

    def encode_text(self, instance: Instance, ttl: int) -> tuple[str, bytes | None]:
        """Return the key below the service's prefix, and the value, of the record that answers TXT questions.

        The value is None when the instance has no text, or is not to be found now.

        >>> instance = Instance("payments.example.local", "a", "10.0.0.5", {"text": "v=1"})
        >>> SkyDns().encode_text(instance, 10)
        ('_a', b'{"text":"v=1","ttl":10}')
        """
        text = instance.metadata.get("text")
        has_record = bool(text) and instance.status is Status.UP
        return f"_{instance.id}", orjson.dumps({"text": text, "ttl": ttl}) if has_record else None

    def decode(self, service: str, instance_id: str, value: bytes) -> Instance:
        """Read a record."""
        record = _object(value)
        host, port, weight, text = (record.get(name) for name in ("host", "port", "weight", "text"))
        if not host and text:
            raise NoInstanceRecordError("the record answers TXT questions")
        if not isinstance(host, str) or not host:
            raise ValueError("the record has no host")
        if port:
            host = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        details: dict[str, object] = {"metadata": {"text": text} if text else record.get("metadata")}
        if isinstance(weight, int) and weight > 0:
            details["weight"] = weight / SKYDNS_WEIGHT
        return _instance(service, instance_id, host, details, Status.UP)


def format_of(name: FormatName | Format) -> Format:
    """Return the format of a name; a format is returned as it is.

    Raises:
        ValueError: there is no such format.
    """
    if not isinstance(name, str):
        return name
    if name == "native":
        return Native()
    if name == "grpc-naming":
        return GrpcNaming()
    if name == "skydns":
        return SkyDns()
    raise ValueError(f'format={name!r}: give "native", "grpc-naming" or "skydns"')


def _details(instance: Instance) -> dict[str, object]:
    """Return what our own format says beyond address and status."""
    return {
        "metadata": dict(instance.metadata),
        "weight": instance.weight,
        "tags": list(instance.tags),
        "version": instance.version,
    }


def _object(value: bytes) -> dict[str, object]:
    record = orjson.loads(value)
    if not isinstance(record, dict):
        raise ValueError("the record is no JSON object")
    return record


def _instance(
    service: str, instance_id: str, address: object, details: Mapping[str, object], status: Status
) -> Instance:
    if not isinstance(address, str):
        raise ValueError("the record has no address")
    metadata = details.get("metadata") or {}
    tags = details.get("tags") or []
    weight = details.get("weight") or 1.0
    if not isinstance(metadata, dict) or not isinstance(tags, list) or not isinstance(weight, int | float):
        raise ValueError("metadata must be an object, tags a list and weight a number")
    return Instance(
        service,
        instance_id,
        address,
        metadata=MappingProxyType({str(key): str(text) for key, text in metadata.items()}),
        weight=float(weight),
        tags=tuple(str(tag) for tag in tags),
        version=str(details.get("version") or ""),
        status=status,
    )


def _is_ip(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def _host_and_port(address: str) -> tuple[str, int]:
    """Return the parts of an address, the port 0 when it has none.

    >>> _host_and_port("10.0.0.5:80"), _host_and_port("[::1]:80"), _host_and_port("::1"), _host_and_port("db.local")
    (('10.0.0.5', 80), ('::1', 80), ('::1', 0), ('db.local', 0))
    """
    host, colon, port = address.rpartition(":")
    if not colon or (":" in host and not host.endswith("]")):
        return address.strip("[]"), 0
    if not port.isdecimal() or not 0 < int(port) < 65536 or not host:
        raise ValueError(f"address {address!r}: give host:port, for example '10.0.0.5:8443'")
    return host.strip("[]"), int(port)
