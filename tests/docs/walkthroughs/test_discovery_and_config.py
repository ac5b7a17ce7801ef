"""The tutorials on discovery and hot reload print what they show."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.docs.walkthroughs.walkthrough import MARKS, both_forms, follow

pytestmark = MARKS


@both_forms
def test_discovery_tutorial(tmp_path: Path, form: str) -> None:
    follow("tutorials/discover-services.md", tmp_path, form)


@both_forms
@pytest.mark.only_warnings("rejected version .*pool_size", "from its cache, because the cluster is unreachable")
def test_hot_reload_tutorial(tmp_path: Path, form: str) -> None:
    follow("tutorials/hot-configuration.md", tmp_path, form)


def test_guide_to_settings_from_git(tmp_path: Path) -> None:
    follow("how-to/publish-settings-from-git.md", tmp_path)
