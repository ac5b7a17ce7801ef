"""Restores old values in txns that only succeed if each key is unchanged since the plan was made.

Keys are restored in their original write order. If a revision serves as a message's offset or a configuration's
version, its keys start a new txn, so that they get a revision of their own.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from kvserver.errors import RequestTooLargeError, TooManyOperationsError
from recipes.client.client import Client
from recipes.client.txn import Get, ModRevision, Put
from recipes.ctl.operations.undelete.plan import RestoreStep
from recipes.ctl.operations.undelete.recipe_keys import is_dated
from recipes.errors import ClientError, LeaseNotFoundError

TXN_KEYS_MAX = 128
TXN_BYTES_MAX = 500_000
"""The limits of one restore txn. A txn is split in half if the servers' limits are lower."""


class UndoWriter:
    """Executes a restore plan and tracks its progress.

    Args:
        client: The client.
        plan: The plan that the user confirmed.

    Attributes:
        total: The number of keys to write.
        written: The number of keys written so far.
        missed: Keys skipped because they were written or their lease expired after the plan was made.
        too_large: Keys that exceed the servers' request limit even in a txn of their own.
    """

    def __init__(self, client: Client, plan: Sequence[RestoreStep]) -> None:
        self._client = client
        # Restore the deleted keys first, and overwrite existing keys last. An overwrite is itself a change that
        # `undelete` can undo. If this run is interrupted before its overwrites, the next `undelete` still finds the
        # original change, and not this restore.
        self._steps = sorted(
            (step for step in plan if step.action.is_written),
            key=lambda step: (step.current is not None, step.old.mod_revision),
        )
        self.total = len(self._steps)
        self.written = 0
        self.missed: list[bytes] = []
        self.too_large: list[bytes] = []

    async def run(self, on_progress: Callable[[], None] = lambda: None) -> None:
        """Write all keys of the plan.

        Raises:
            ClientError: A txn failed. Earlier txns remain committed.
        """
        for batch in _batches(self._steps):
            await self._write(batch)
            on_progress()

    async def _write(self, steps: list[RestoreStep]) -> None:
        while steps:
            try:
                result = await self._client.txn(
                    when=[ModRevision(step.old.key) == _seen(step) for step in steps],
                    then=[Put(step.old.key, step.old.value, lease=step.old.lease) for step in steps],
                    otherwise=[Get(step.old.key) for step in steps],
                )
            except ClientError as error:
                await self._write_halves(steps, error)
                return
            if result:
                self.written += len(steps)
                return
            unchanged = []
            for place, step in enumerate(steps):
                found = result.range(place).first
                if (found.mod_revision if found else 0) == _seen(step):
                    unchanged.append(step)
                elif found and found.value == step.old.value:
                    # The key is already restored, for example by the last txn of an interrupted run.
                    self.written += 1
                else:
                    self.missed.append(step.old.key)
            steps = unchanged

    async def _write_halves(self, steps: list[RestoreStep], error: ClientError) -> None:
        has_expired = isinstance(error, LeaseNotFoundError)
        is_too_much = error.message in (TooManyOperationsError.message, RequestTooLargeError.message)
        if len(steps) > 1 and (has_expired or is_too_much):
            await self._write(steps[: len(steps) // 2])
            await self._write(steps[len(steps) // 2 :])
        elif has_expired:
            self.missed.append(steps[0].old.key)
        elif is_too_much:
            self.too_large.append(steps[0].old.key)
        else:
            raise error


def _seen(step: RestoreStep) -> int:
    return 0 if step.current is None else step.current.mod_revision


def _batches(steps: Sequence[RestoreStep]) -> Iterator[list[RestoreStep]]:
    dated = {step.old.mod_revision for step in steps if is_dated(step.old.key)}
    batch: list[RestoreStep] = []
    filled = 0
    for step in steps:
        # The key counts three times, because it is in the comparison and in both branches.
        size = 3 * len(step.old.key) + len(step.old.value)
        is_full = len(batch) == TXN_KEYS_MAX or filled + size > TXN_BYTES_MAX
        revision = step.old.mod_revision
        if batch and (is_full or (revision in dated and revision != batch[-1].old.mod_revision)):
            yield batch
            batch, filled = [], 0
        batch.append(step)
        filled += size
    if batch:
        yield batch
