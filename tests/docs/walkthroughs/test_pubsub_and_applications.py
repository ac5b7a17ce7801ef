"""The pub/sub tutorial, the guide to tasks, and the pages that combine recipes print what they show."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.docs.walkthroughs.walkthrough import MARKS, both_forms, follow

pytestmark = MARKS


@both_forms
@pytest.mark.only_warnings("charge failed on attempt", "dead-lettered .*the bank is down")
def test_pubsub_tutorial(tmp_path: Path, form: str) -> None:
    follow("tutorials/publish-subscribe.md", tmp_path, form)


@both_forms
@pytest.mark.only_warnings("send_receipt failed on attempt", "dead-lettered .*mail is down")
def test_background_tasks_tutorial(tmp_path: Path, form: str) -> None:
    follow("how-to/background-tasks.md", tmp_path, form)


@both_forms
def test_getting_started(tmp_path: Path, form: str) -> None:
    follow("getting-started.md", tmp_path, form)


@both_forms
@pytest.mark.only_warnings(
    "rejected version .*page_size", "welcome failed on attempt", "dead-lettered .*not an email address", "lost lock"
)
def test_testing_guide(tmp_path: Path, form: str) -> None:
    follow("how-to/test-your-code.md", tmp_path, form)
