"""Only a denied request ends an ``IfPermitted`` block silently."""

from __future__ import annotations

import asyncio

import pytest

from kvserver.errors import Code
from recipes._runtime.denied_requests import IfPermitted, if_permitted
from recipes.ctl.core.transport import CallError
from recipes.errors import ClientError, UnavailableError


async def request(error: BaseException | None = None) -> str:
    if error is not None:
        raise error
    return "result"


@pytest.mark.asyncio
async def test_default_replaces_only_the_result_of_a_denied_request():
    assert await if_permitted(request(), "default") == "result"
    assert await if_permitted(request(ClientError(Code.PERMISSION_DENIED, "no")), "default") == "default"


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "error", [UnavailableError("down"), ValueError(), asyncio.CancelledError(), CallError(Code.PERMISSION_DENIED, "no")]
)
async def test_other_errors_propagate(error):
    with pytest.raises(type(error)):
        await if_permitted(request(error), "default")


@pytest.mark.parametrize("kind", [ClientError, CallError])
def test_block_keeps_the_text_of_a_denial(kind):
    with IfPermitted(kind) as block:
        assert block.denial == ""
        raise kind(Code.PERMISSION_DENIED, "the role lacks it")
    assert "the role lacks it" in block.denial
