"""The console below a path of a proxy. ``test_browser`` has it behind nginx."""

from __future__ import annotations

import re

import pytest

from recipes.console.rendering import FOLDER
from tests.recipes.console.form_client import FormClient


def test_no_template_has_an_address_that_leaves_the_path_out() -> None:
    bare = re.compile(r"""(href|action|src)=["']/""")
    assert [file.name for file in (FOLDER / "templates").iterdir() if bare.search(file.read_text())] == []


@pytest.mark.asyncio
async def test_a_proxy_that_is_set_up_wrongly_is_named(ann: FormClient) -> None:
    assert "must strip /console" in await ann.get("/console/keys", **{"X-Forwarded-Prefix": "/console"})
    assert "send a path such as /console" in await ann.get("/", **{"X-Forwarded-Prefix": "//example.org"})
    assert not ann.links("//")
