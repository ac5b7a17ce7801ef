"""Runs each submitted form once, although a double click or the Back button may send it again."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable
from typing import Generic, Protocol, TypeVar

REPEAT_SECONDS = 5.0
"""How long a form that needs no confirmation is remembered. A later repeat is a new request, not a double click."""

CONFIRMATIONS_MAX = 1000
"""How many confirmations a session remembers."""


class Answer(Protocol):
    """The response to a form."""

    @property
    def is_result(self) -> bool:
        """Whether the form has made a change, and not only led to a preview or a confirmation page."""


T = TypeVar("T", bound=Answer)


class Submissions(Generic[T]):
    """Tracks a session's forms that are being processed or have made a change, so that none runs twice."""

    def __init__(self) -> None:
        self._recent: dict[bytes, asyncio.Future[T]] = {}
        self._confirmed: dict[bytes, T] = {}

    async def run(self, form: bytes, action: Callable[[], Awaitable[T]], *, is_confirmation: bool) -> T:
        """Run a form's action, or return its earlier result. A form that has failed or changed nothing runs again.

        Args:
            form: The form's URL and body. The XSRF token in it differs for each page that the browser has loaded, so
                a form that the user has opened a second time is another form.
            action: The action.
            is_confirmation: Whether the form is that of a confirmation page.
        """
        key = hashlib.sha256(form).digest()
        if key in self._confirmed:
            return self._confirmed[key]
        if key in self._recent:
            return await self._recent[key]
        running = self._recent[key] = asyncio.ensure_future(action())
        try:
            answer = await running
        except BaseException:
            del self._recent[key]
            raise
        if not answer.is_result:
            del self._recent[key]
            return answer
        asyncio.get_running_loop().call_later(REPEAT_SECONDS, self._recent.pop, key)
        if is_confirmation:
            self._confirmed[key] = answer
            if len(self._confirmed) > CONFIRMATIONS_MAX:
                del self._confirmed[next(iter(self._confirmed))]
        return answer
