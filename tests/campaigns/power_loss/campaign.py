"""Traces a scenario, derives its possible power losses, and checks a sample of them."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator, Sequence
from math import inf
from pathlib import Path
from random import Random
from typing import NamedTuple

from tests.campaigns.power_loss import scenarios
from tests.campaigns.power_loss.disk import Disk, Image, Survives, everything, read_image, write_image
from tests.campaigns.power_loss.trace import Call, record
from tests.campaigns.power_loss.workspace import Promise, Workspace
from tests.support.processes import free_port

_SCRATCH_FILES = ("lock", "times", ".log", ".gitignore", ".part", ".tmp")
"""Files with these endings are damaged too, but images that differ only in them count as one."""


class PowerLoss(NamedTuple):
    """An image, and the last time at which a power loss can leave it."""

    image: Image
    time: float
    description: str


class Outcome(NamedTuple):
    """The numbers of a scenario's images."""

    distinct: int
    checked: int
    failed: int


def run(name: str, home: Path, *, seed: int, images: int, ignored_syncs: str | None) -> Outcome:
    """Check up to ``images`` power losses of a scenario. Print each failure, and save its image in ``home``."""
    rng = Random(seed)
    workspace = Workspace(home, [_free_port_pair() for _ in range(3)])
    workspace.disk.mkdir(parents=True)
    command = [sys.executable, "-m", scenarios.__name__, name, str(home), *map(str, workspace.ports)]
    calls = record(command, workspace.trace)
    promises = list(_promises(calls, workspace.promises))
    assert promises, "the trace has no promises, so there would be nothing to check"

    losses = _power_losses(calls, workspace.disk, ignored_syncs, rng)
    # Always check a power loss at the very end, because it reveals data that is never synced.
    *others, last = losses
    sample = [last, *rng.sample(others, min(images - 1, len(others)))]

    scenario = scenarios.SCENARIOS[name](workspace)
    failed = 0
    for loss in sample:
        write_image(loss.image, workspace.disk)
        workspace.output.write_text("")
        try:
            scenario.check({promise for time, promise in promises if time < loss.time}, rng)
        except AssertionError as error:
            failed += 1
            write_image(loss.image, home / f"failure-{failed}")
            workspace.output.rename(home / f"failure-{failed}.log")
            print(f"{name}, failure {failed}: {loss.description}: {error}", flush=True)
        finally:
            workspace.kill_all()
    return Outcome(len(losses), len(sample), failed)


def _free_port_pair() -> int:
    """Return the first of two consecutive free ports."""
    port = free_port()
    while (following := free_port()) != port + 1:
        port = following
    return port


def _promises(calls: Sequence[Call], path: Path) -> Iterator[tuple[int, Promise]]:
    """Yield each promise with its time.

    A write counts from the last send before its promise. Otherwise, a server that responds before it syncs could finish
    the sync while the client is still reading the response.
    """
    last_send = 0
    for call in sorted(calls):
        if call.target.startswith("socket:"):
            last_send = call.began
        elif call.name == "write" and call.target == str(path):
            promise = Promise(*json.loads(call.data))
            yield last_send if promise.revision else call.began, promise


def _power_losses(calls: Sequence[Call], root: Path, ignored_syncs: str | None, rng: Random) -> list[PowerLoss]:
    """Replay a trace, and return the distinct images from just before each sync returns and from the end.

    The last one in the list has lost all unsynced changes at the end.
    """
    disk = Disk(root)
    losses: dict[object, PowerLoss] = {}
    damages: dict[str, Survives] = {
        "nothing is lost": everything,
        "unsynced data is lost": lambda kind: kind == "name",
        "unsynced data is zeroed": lambda kind: kind != "sector",
        "unsynced names are lost": lambda kind: kind != "name",
        "writes are torn": lambda kind: kind != "sector" or rng.random() < 0.5,
        "some names are lost": lambda kind: kind != "name" or rng.random() < 0.5,
        "random changes are lost": lambda kind: rng.random() < 0.7,
        "all unsynced changes are lost": lambda kind: False,
    }

    def lose_power(time: float, when: str) -> None:
        for damage, survives in damages.items():
            image = disk.image(survives)
            key = tuple((path, content) for path, content in image.items() if not path.name.endswith(_SCRATCH_FILES))
            losses.pop(key, None)
            losses[key] = PowerLoss(image, time, f"{when}, {damage}")

    for call in calls:
        if call.name.endswith("sync") and Path(call.target).is_relative_to(root):
            lose_power(call.ended, f"during the sync of {Path(call.target).relative_to(root)} in line {call.ended}")
            if ignored_syncs and re.search(ignored_syncs, call.target):
                continue
        disk.apply(call)
    lose_power(inf, "at the end")

    differences = disk.image(everything).items() ^ read_image(root).items()
    assert not differences, f"the model has missed a change of {sorted({str(path) for path, _ in differences})}"
    return list(losses.values())
