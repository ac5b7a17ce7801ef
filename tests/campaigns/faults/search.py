"""Judges a short history without the server's log: is there any order that explains all answers?

The search of Wing and Gong, with Lowe's memory of what was tried. It takes nobody's word for what happened, so it errs
where :mod:`tests.campaigns.faults.checker` does not: each checks the other. Its time grows with the calls that overlap
and with those of unknown outcome; a search that does not end counts as a failure.
"""

from __future__ import annotations

from collections.abc import Sequence

from tests.campaigns.faults.checker import Call, HistoryError, Model

STEPS_MAX = 5_000


def find_order(calls: Sequence[Call], *, steps_max: int = STEPS_MAX) -> list[Call]:
    """Return an order of the calls in which each gives the answer that it gave.

    Args:
        calls: all calls. Serializable reads are left out. A write of unknown outcome may stand anywhere after it
            began, or nowhere; leases must not have expired meanwhile.
        steps_max: calls to try before giving up.

    Raises:
        HistoryError: there is none, or it was not found in time.
    """
    calls = [call for call in calls if not call.serializable and (call.answer is not None or call.request.writes)]
    # The sort order only speeds up the search: try the order that the server reported first, and calls with an unknown
    # outcome last.
    calls.sort(
        key=lambda call: (call.answer.revision if call.answer else float("inf"), not call.request.writes, call.began)
    )
    answered = sum(1 << at for at, call in enumerate(calls) if call.answer is not None)
    seen: set[tuple[int, int, object]] = set()
    # Each item holds a bit mask of the applied calls, the resulting state, and a linked list of those calls, newest
    # first.
    stack: list[tuple[int, Model, tuple[Call, object] | None]] = [(0, Model(), None)]
    for _ in range(steps_max):
        if not stack:
            raise HistoryError(f"no order of {len(calls)} calls explains their answers")
        done, model, path = stack.pop()
        if done & answered == answered:
            return _unwound(path)
        # A call that began after another call had ended must be ordered after it.
        limit = min(call.ended for at, call in enumerate(calls) if not done >> at & 1)
        for at in range(len(calls) - 1, -1, -1):
            call = calls[at]
            if done >> at & 1 or call.began > limit:
                continue
            after = model.fork()
            answer, _ = after.run(call.request)
            if call.answer is not None and answer != call.answer:
                continue
            key = (done | 1 << at, after.revision, tuple(sorted(after.state.items())))
            if key not in seen:
                seen.add(key)
                stack.append((done | 1 << at, after, (call, path)))
    raise HistoryError(f"no order of {len(calls)} calls found in {steps_max} steps")


def _unwound(path: object) -> list[Call]:
    order: list[Call] = []
    while isinstance(path, tuple):
        call, path = path
        order.append(call)
    return order[::-1]
