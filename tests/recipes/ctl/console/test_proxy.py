"""The console below a path of a proxy. ``test_browser`` has it behind nginx."""

from __future__ import annotations

import re

import pytest

from recipes.ctl.console.rendering import FOLDER
from tests.recipes.ctl.console.form_client import FormClient

pytestmark = [pytest.mark.slow, pytest.mark.one_server_suffices]


def test_no_console_template_has_a_url_without_the_path_prefix() -> None:
    bare = re.compile(r"""(href|action|src)=["']/""")
    assert [file.name for file in (FOLDER / "templates").iterdir() if bare.search(file.read_text())] == []


@pytest.mark.asyncio
async def test_console_explains_a_misconfigured_reverse_proxy_prefix(ann: FormClient) -> None:
    assert "must strip /console" in await ann.get("/console/keys", **{"X-Forwarded-Prefix": "/console"})
    assert "send a path such as /console" in await ann.get("/", **{"X-Forwarded-Prefix": "//example.org"})
    assert not ann.links("//")
