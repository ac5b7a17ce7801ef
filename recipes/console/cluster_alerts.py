"""What is wrong with a cluster, or will be soon, in words, with what to do. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

from kvserver.proto.healing_pb2 import ReportResponse
from kvserver.security.expiry import URGENT_DAYS, in_words
from recipes.client.maintenance import MemberStatus
from recipes.console.formatting import length, many, size
from recipes.console.monitor import Reading, Trouble
from recipes.inventory.space import SpaceReport

Level = Literal["bad", "warn", "info"]
_LEVELS: tuple[Level, ...] = ("bad", "warn", "info")
"""The worst first."""

QUOTA_SHARE = 0.8
"""How full the data may be before it is worth a word."""

_BUDGET_FLAGS = "--quota-backend-bytes or the members' memory"

FREE_SHARE, FREE_BYTES = 0.5, 100_000_000
"""So much of a member's file has to be free before defragmenting is worth it."""

LAG_ENTRIES = 5_000
"""Entries that a member may be behind; etcd refuses requests when applying is so far behind."""

SLOW_SECONDS = 0.5

BACKUP_SECONDS = 86_400
"""How long a cluster may be without a backup."""


@dataclass(frozen=True, slots=True)
class Concern:
    """Something that needs attention.

    Attributes:
        level: How bad it is.
        what: What is the matter, in a short sentence.
        advice: What to do, or what follows from it.
        page: Where it can be done, "" for nowhere here.
        about: What the page is to show, as arguments of its address.
    """

    level: Level
    what: str
    advice: str
    page: str = ""
    about: Mapping[str, str] = field(default_factory=dict)


def concerns(
    readings: Sequence[Reading], alarms: Sequence[Trouble], healing: ReportResponse | None = None
) -> list[Concern]:
    """Return what needs attention, the worst first."""
    healing = healing or ReportResponse()
    found = [
        *_members(readings, has_spares=healing.size > 0),
        *_spares(readings, healing),
        *(Concern("warn", "The cluster waits", f"{reason}.", "/members") for reason in healing.waiting),
        *_alarms(readings, alarms),
        *_budget(readings, alarms),
        *_data(readings),
        *_pace(readings),
        *_certificates(readings),
        *_backups(readings),
    ]
    return worst_first(found)


def worst_first(found: Iterable[Concern]) -> list[Concern]:
    """Return concerns by their level."""
    return sorted(found, key=lambda concern: _LEVELS.index(concern.level))


def _name(reading: Reading) -> str:
    return reading.member.name or reading.url or f"{reading.member.id:x}"


def _statuses(readings: Sequence[Reading]) -> Iterator[tuple[Reading, MemberStatus]]:
    for reading in readings:
        if reading.status is not None:
            yield reading, reading.status


def _members(readings: Sequence[Reading], *, has_spares: bool) -> Iterator[Concern]:
    voters = [reading for reading in readings if not reading.member.is_learner]
    silent = [reading for reading in voters if reading.status is None]
    answering = [status for _, status in _statuses(readings)]
    needed = len(voters) // 2 + 1
    if not answering:
        advice = "Start the members, or check the address that this console was given."
        yield Concern("bad", "No member responds", advice)
        return
    if not any(status.leader_id for status in answering):
        yield Concern(
            "bad",
            "The cluster has no leader",
            f"Nothing can be written. {needed} of {len(voters)} members have to run and reach each other.",
            "/members",
        )
    for reading in silent:
        spare = len(voters) - len(silent) - needed
        after = (
            "Without a majority nothing can be written."
            if spare < 0
            else "If one more fails, nothing can be written."
            if spare == 0
            else f"The cluster can lose {many(spare, 'more member')}."
        )
        yield Concern("bad" if spare <= 0 else "warn", f"{_name(reading)} does not answer", f"Start it again. {after}")
    for reading, status in _statuses(readings):
        if status.is_learner and not has_spares:
            advice = "It has no vote yet. Promote it once it has caught up."
            yield Concern("info", f"{_name(reading)} is a learner", advice, "/members")
    if len({status.version for _, status in _statuses(readings)}) > 1:
        versions = ", ".join(f"{_name(reading)} {status.version}" for reading, status in _statuses(readings))
        yield Concern("info", "The members have different versions", f"{versions}. Finish the upgrade.")
    if len(voters) == 2:
        yield Concern(
            "info", "Two members are no safer than one", "If either fails, nothing can be written. Add a third."
        )


def _spares(readings: Sequence[Reading], healing: ReportResponse) -> Iterator[Concern]:
    is_led = any(status.leader_id for _, status in _statuses(readings))
    for reading in readings:
        if not (healing.size and reading.member.is_learner):
            continue
        if reading.status is None:
            advice = "Start it again. Until then it cannot take the place of a voter."
            yield Concern("warn", f"The spare {_name(reading)} does not answer", advice, "/members")
        elif is_led and (reading.member.id in healing.silent_seconds or not reading.status.leader_id):
            advice = "Its clients cannot write. Check the network between it and the leader's port for members."
            yield Concern("warn", f"The spare {_name(reading)} is cut off", advice, "/members")


def _alarms(readings: Sequence[Reading], alarms: Sequence[Trouble]) -> Iterator[Concern]:
    names = {reading.member.id: _name(reading) for reading in readings}
    for alarm in alarms:
        name = names.get(alarm.member_id, f"{alarm.member_id:x}")
        if alarm.kind == "NOSPACE" and any(report.is_auto for report in _space_reports(readings)):
            yield Concern(
                "bad",
                "The store is full",
                "Writes that grow it are rejected; locks, registrations and acknowledgements still work. Delete data, "
                f"or raise {_BUDGET_FLAGS}: the alarm then clears by itself, unless a client raised it.",
                "/members",
            )
        elif alarm.kind == "NOSPACE":
            yield Concern(
                "bad",
                f"{name} is out of space",
                "All writes are rejected. Delete what is not needed, then compact, defragment each member and disarm "
                "the alarm (kvctl compaction REVISION, kvctl defrag --cluster, kvctl alarm disarm).",
                "/members",
            )
        else:
            yield Concern(
                "bad",
                f"The data of {name} differ from the others'",
                "Remove this member, delete its data directory, and add it anew.",
                "/members",
            )


def _space_reports(readings: Sequence[Reading]) -> list[SpaceReport]:
    return [reading.upkeep.space for reading in readings if reading.upkeep.space is not None]


def _budget(readings: Sequence[Reading], alarms: Sequence[Trouble]) -> Iterator[Concern]:
    """Under ``--space-policy=auto`` the members share one budget, and history that makes way is no danger."""
    reports = [report for report in _space_reports(readings) if report.is_auto]
    usage = max((report.usage for report in reports), default=0.0)
    if usage > QUOTA_SHARE and not any(alarm.kind == "NOSPACE" for alarm in alarms):
        advice = f"Writes that grow the store will be rejected soon. Delete data, or raise {_BUDGET_FLAGS}."
        yield Concern("warn", f"Data takes {usage:.0%} of the store's space", advice, "/members")
    if any(report.pressure_compactions for report in reports):
        yield Concern(
            "info",
            "Old history is compacted to make room",
            f"Undelete and old versions of keys reach back less far. To keep more history, raise {_BUDGET_FLAGS}.",
        )


def _data(readings: Sequence[Reading]) -> Iterator[Concern]:
    for reading, status in _statuses(readings):
        report = reading.upkeep.space
        quota = status.db_size_quota_bytes or (report.quota_bytes if report else 0)
        if quota and status.db_size_bytes > quota * QUOTA_SHARE and not (report and report.is_auto):
            yield Concern(
                "warn",
                f"{_name(reading)} has used {status.db_size_bytes / quota:.0%} of its space",
                f"At {size(quota)} it refuses all writes. Compact and defragment, or raise --quota-backend-bytes.",
                "/members",
            )
        free = status.db_size_bytes - status.db_size_in_use_bytes
        if free > FREE_BYTES and free > status.db_size_bytes * FREE_SHARE:
            yield Concern(
                "info",
                f"{size(free)} of {_name(reading)}'s file are empty",
                "Defragment it to give them back to the disk.",
                "/members",
            )


def _pace(readings: Sequence[Reading]) -> Iterator[Concern]:
    newest = max((status.raft_index for _, status in _statuses(readings)), default=0)
    for reading, status in _statuses(readings):
        behind = newest - status.raft_applied_index
        if behind > LAG_ENTRIES:
            advice = "It is catching up, or its disk is too slow."
            yield Concern("warn", f"{_name(reading)} is {many(behind, 'entry', 'entries')} behind", advice)
        if reading.answer_seconds > SLOW_SECONDS:
            advice = "Its machine or the way there is overloaded."
            yield Concern("warn", f"{_name(reading)} takes {length(reading.answer_seconds)} to answer", advice)


def _backups(readings: Sequence[Reading]) -> Iterator[Concern]:
    """One member's backup is enough. Genuine etcd does not tell of backups."""
    states = [reading.upkeep.backups for reading in readings if reading.upkeep.backups is not None]
    age = min((state.age_seconds for state in states if state.age_seconds is not None), default=None)
    is_due = any(state.uptime_seconds > BACKUP_SECONDS for state in states)
    advice = "The members' logs say why: mostly the disk of --backup-dir is full, or not mounted."
    if age is not None:
        if age > BACKUP_SECONDS:
            if not any(state.has_failed for state in states):
                advice = "Give the members a --backup-interval of less than a day."
            yield Concern("warn", f"The last good backup is {length(age)} old", advice)
    elif any(state.is_scheduled for state in states):
        if is_due or any(state.has_failed for state in states):
            yield Concern("warn", "No backup has worked yet", advice)
    elif states and len(states) == len(readings):
        advice = "Start the members with --backup-dir, and they make backups by themselves."
        if any(state.was_fetched for state in states):
            yield Concern("info", "Backups are made from outside, and their age is not known", advice)
        elif is_due:
            yield Concern("warn", "The cluster has had no backup for more than a day", advice)
        else:
            yield Concern("info", "No backups are made", advice)


def _certificates(readings: Sequence[Reading]) -> Iterator[Concern]:
    for reading in readings:
        if reading.upkeep.certificates:
            days = min(reading.upkeep.certificates.values())
            flags = " and ".join(f"--{flag}" for flag in reading.upkeep.certificates)
            yield Concern(
                "bad" if days < URGENT_DAYS else "warn",
                f"A certificate of {_name(reading)} {in_words(days)}",
                f"No new connection can be made with an expired one. Renew what is in {flags}.",
            )
