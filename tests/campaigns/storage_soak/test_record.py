"""The verdict of the storage soak, on good and bad records."""

from __future__ import annotations

import pytest

from tests.campaigns.storage_soak.record import MIB, Record

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("resource", "mebibytes", "verdicts"),
    [
        ("RSS", (50, 58, 60), []),
        ("RSS", (50, 66, 82), ["still growing"]),
        ("RSS", (200, 200, 200), ["too large"]),
        ("disk", (5, 6, 5), []),
        ("disk", (64, 64, 64), ["too large"]),
        ("disk", (5, 5, 0), ["not measured"]),
    ],
)
def test_storage_soak_checker_flags_memory_or_disk_that_keeps_growing(
    resource: str, mebibytes: tuple[int, ...], verdicts: list[str]
) -> None:
    record = Record(MIB)
    for third, size in enumerate(mebibytes):
        record.sample("m1", resource, third, size * MIB)
        # A member that is restarting gives a sample of 0, which must not affect the verdict.
        record.sample("m1", resource, third, 0)
    assert [violation.partition(":")[0] for violation in record.violations()] == verdicts


def test_storage_soak_checker_flags_an_unread_acknowledged_value_as_lost() -> None:
    record = Record(MIB, unread={"orders": {b"checksum"}, "news": set()})
    assert record.violations() == ["lost: 1 acknowledged values of orders"]
