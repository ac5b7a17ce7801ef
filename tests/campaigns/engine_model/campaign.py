"""Runs scripts in forked children.

A child exits without cleaning up, as a killed worker does: the finalizers of dead processes must never run.
"""

from __future__ import annotations

import faulthandler
import gc
import os
import pickle
import signal
import sys
import traceback
from collections.abc import Callable
from dataclasses import replace

from tests.campaigns.engine_model import seams
from tests.campaigns.engine_model.script import Script, shrink
from tests.campaigns.engine_model.simulation import Result, Simulation, Violation

HANG_SECONDS = 240
"""Real seconds after which a child prints its stacks and dies: it has blocked outside virtual time."""

_finished: list[Simulation] = []
"""Kept, so that none of their objects is finalized."""


def prepare(scenario: type[Simulation]) -> None:
    """Install the seams, and load what the library imports on first use, so that no child has to."""
    # Disable the garbage collector, because reference counting alone must free a run's objects.
    gc.disable()
    seams.install()
    for is_blocking in (False, True):
        _run(scenario, replace(scenario.warm_up, blocking=is_blocking), None)
    signal.alarm(0)


def play(scenario: type[Simulation], scripts: list[Script], trace: Callable[[str], None] | None = None) -> list[Result]:
    """Run some scripts in one child."""
    reader, writer = os.pipe()
    sys.stdout.flush()
    child = os.fork()
    if child == 0:
        try:
            faulthandler.register(signal.SIGALRM, chain=True)
            results = [_run(scenario, script, trace) for script in scripts]
            with open(writer, "wb") as pipe:
                pickle.dump(results, pipe)
        except BaseException:
            traceback.print_exc()
        finally:
            sys.stdout.flush()
            os._exit(0)
    os.close(writer)
    with open(reader, "rb") as pipe:
        answer = pipe.read()
    os.waitpid(child, 0)
    if answer:
        return pickle.loads(answer)
    if len(scripts) > 1:
        return [result for script in scripts for result in play(scenario, [script])]
    return [Result([Violation("harness", 0, "the run has crashed")], 0, 0, 0)]


def _run(scenario: type[Simulation], script: Script, trace: Callable[[str], None] | None) -> Result:
    signal.alarm(HANG_SECONDS)
    _finished.append(scenario(script, trace))
    return _finished[-1].run()


def shrunk(scenario: type[Simulation], script: Script, rule: str) -> tuple[Script, Violation]:
    """Return a short script that breaks the same rule, and how it does."""

    def violation_in(candidate: Script) -> Violation | None:
        return next(
            (violation for violation in play(scenario, [candidate])[0].violations if violation.rule == rule), None
        )

    script = shrink(script, lambda candidate: violation_in(candidate) is not None)
    violation = violation_in(script)
    assert violation is not None, "a script gives the same run each time"
    return script, violation
