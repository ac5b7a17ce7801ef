"""Which arguments a capturing method copies at its call, and how."""

from __future__ import annotations

from types import MappingProxyType
from unittest.mock import Mock

import pytest

from recipes._runtime.async_methods import captures, each, shallow_copy

pytestmark = pytest.mark.asyncio


@captures(second=shallow_copy, named=shallow_copy, fields=shallow_copy)
async def echo(first, second=None, third=None, *, named=None, **fields):
    return first, second, third, named, fields


async def test_only_the_named_arguments_are_copied_and_all_keep_their_places() -> None:
    reused = ["given"]
    call = echo(1, reused, reused, named=reused, extra=reused)
    reused[0] = "changed"
    assert await call == (1, ["given"], ["changed"], ["given"], {"extra": ["given"]})


@pytest.mark.parametrize("argument", [b"bytes", "text", None])
async def test_immutable_or_omitted_argument_is_not_passed_to_its_copier(argument: object) -> None:
    @captures(value=Mock(side_effect=AssertionError))
    async def put(value=argument):
        return value

    assert [await put(argument), await put(value=argument), await put()] == [argument] * 3


async def test_call_whose_copy_fails_has_the_name_of_its_method_and_raises_when_awaited() -> None:
    @captures(value=int)
    async def put(value):
        pytest.fail("the method has run")

    call = put([])
    # Python shows this name in the warning about a coroutine that is never awaited.
    assert call.__qualname__ == put.__qualname__
    with pytest.raises(TypeError):
        await call


async def test_copy_of_a_read_only_mapping_does_not_follow_its_source() -> None:
    source = {"user": "given"}
    copied = shallow_copy(MappingProxyType(source))
    source["user"] = "changed"
    assert copied == {"user": "given"}


@pytest.mark.parametrize("value", ["text", b"bytes", {"user": "ada"}, 7, None])
async def test_single_value_is_not_taken_for_a_batch(value: object) -> None:
    assert each(str.encode)(value) is value
