"""The ages and dates of ``topics seek``."""

from __future__ import annotations

from datetime import datetime

import pytest

from recipes.ctl.admin.topics import _position
from recipes.ctl.core.exit_codes import CommandError
from recipes.ctl.core.past_time import parse_past_time

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("age", "hours"), [("1d", 24), ("1.5d", 36), ("2d3h", 51), ("120m", 2)])
def test_age_may_have_days(age, hours):
    assert parse_past_time(age, 0) == -3600 * hours


def test_date_is_its_local_midnight():
    assert _position("2026-03-01") == datetime(2026, 3, 1).astimezone()


@pytest.mark.parametrize("text", ["d", "1d2", "1d1d", "1d-2h", "99999999999d", "2026-02-30", "2026-03"])
def test_invalid_position_is_refused(text):
    with pytest.raises(CommandError):
        _position(text)
