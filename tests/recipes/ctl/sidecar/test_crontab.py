"""Crontabs as people write and save them."""

from __future__ import annotations

import hashlib
from datetime import UTC, datetime
from pathlib import Path

import pytest

from recipes.ctl.sidecar.crontab import Crontab

pytestmark = pytest.mark.slow

TEXT = """# m h dom mon dow command
GREETING = " grüß dich "
CRON_TZ=Europe/Berlin
# job: backup
  0 3\t* * MON-fri  ./backup  $(date +\\%F) A=b
GREETING=
# job: unused
#@daily old
@every 1h30m /bin/cat%one%two"""


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_crontab_parsing_is_independent_of_encoding_and_line_endings(encoding: str, end: str) -> None:
    backup, cat = Crontab(TEXT.replace("\n", end).encode(encoding)).entries.values()
    assert (backup.name, backup.schedule, str(backup.zone)) == ("backup", "0 3 * * mon-fri", "Europe/Berlin")
    assert (backup.command, backup.stdin) == ("./backup  $(date +%F) A=b", "")
    assert (backup.variables["GREETING"], cat.variables["GREETING"]) == (" grüß dich ", "")
    assert (cat.schedule, cat.command, cat.stdin) == (5400, "/bin/cat", "one\ntwo\n")
    assert cat.name == "cat-" + hashlib.sha256(b"5400 /bin/cat%one%two").hexdigest()[:8]


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (b"", "no jobs"),
        (b"\n* * * * *", "line 2: expected minute"),
        (b"61 * * * * x", "line 1: .*not within 0-59"),
        (b"* * * * * * x", "too many fields"),
        (b"0 0 3 * * MON-fri x", "too many fields"),
        (b"0 0 3 ? * sat,sunday x", "too many fields"),
        (b"0 0 3 * * 6#3 x", "too many fields"),
        (b"0 22-2 * * * x", "two ranges, 22-23,0-2"),
        (b"0 3 * * * root x", "remove the user"),
        (b"@daily\tnobody\tcd / && x", "remove the user 'nobody'"),
        (b"@reboot x", "own cron"),
        (b"@every 5 x", "such as 30s"),
        (b"@every 0s x", "line 1: every"),
        (b"CRON_TZ=Europe", "no such time zone"),
        (b"@daily x\n@DAILY\tx", "line 2: duplicate job name"),
        (b"@daily caf\xe9", "line 1 is not UTF-8"),
        (b"@daily x\0", "NUL byte"),
    ],
)
def test_invalid_crontab_is_rejected_with_the_cause(data: bytes, said: str) -> None:
    with pytest.raises(ValueError, match=said):
        Crontab(data)


def test_crontab_parser_warns_about_mailto_time_zone_oversized_steps_and_percent_signs() -> None:
    notes = Crontab(b"MAILTO=me\nTZ=Asia/Tokyo\n@daily a\n*/90 * * * * b\n@daily date +%F").notes
    expected = [("no mail", 1), ("UTC", 3), ("@every", 4), ("percent", 5)]
    for (note, line), (word, number) in zip(notes.items(), expected, strict=True):
        assert (word in note, line) == (True, number)


@pytest.mark.parametrize(
    ("command", "said"),
    [
        ("no-such-user /usr/bin/env true | cat", "if it is a user"),
        ("no-such-user php artisan", "if it is a user"),
        ("nobody /bin/true", "if it is a user"),
        ("nobody --all", ""),
        ("monit summary", ""),
        ("cd /srv && monit", ""),
        ("A=b monit", ""),
        (r"monit 'a\\s'", "doubled backslash"),
        ("monit >/dev/null 2>&1 &", "final &"),
        ("monit & # quietly", "final &"),
        ("monit 2>&1", ""),
        (r"monit \&", ""),
    ],
)
def test_crontab_parser_warns_about_a_user_column_doubled_backslash_or_trailing_ampersand(
    tmp_path: Path, command: str, said: str
) -> None:
    for program in ("nobody", "monit"):
        (tmp_path / program).touch(0o755)
    notes = Crontab(f"PATH={tmp_path}\n@every 1h {command}".encode()).notes
    assert [said in note for note in notes] == ([True] if said else [])


@pytest.mark.parametrize(("weekdays", "expected"), [("sat-sun", {6, 7}), ("5-0", {5, 6, 7}), ("sun-sun", {7})])
def test_crontab_weekday_range_may_end_on_sunday(weekdays: str, expected: set[int]) -> None:
    (entry,) = Crontab(f"0 9 * * {weekdays} true".encode()).entries.values()
    assert {entry.times().next(datetime(2026, 1, day, tzinfo=UTC)).isoweekday() for day in range(1, 8)} == expected


@pytest.mark.parametrize("above", ["# job: my backup", "# job: backup\n", "# job: backup\n# all of /home"])
def test_crontab_parser_warns_about_a_job_name_comment_that_applies_to_no_job(above: str) -> None:
    (note,) = Crontab(f"{above}\n@every 1h a\n@every 1h b\n# job: c\n@every 1h c".encode()).notes
    assert "line 1 does not name this job" in note
