"""Some of the recipes' tests once more, through ``etcd grpc-proxy``; all of them: see "Contributing" in the docs."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.reruns import NESTED_OUTPUT

pytestmark = [pytest.mark.slow, pytest.mark.release]

TESTS = (
    "client/test_watch.py::test_watch_from_a_compacted_revision_raises_compacted_error",
    "config/test_config.py::test_hot_config_catches_up_after_an_outage_with_compaction",
    "locks/test_lock.py",
    "pubsub/test_topic.py::test_subscriber_catches_up_after_compaction_during_an_outage",
)


@pytest.mark.processes
# The test needs a long timeout, because it runs whole test files.
@pytest.mark.timeout(600)
def test_recipe_tests_pass_through_the_grpc_proxy(record_property: Callable[[str, object], None]) -> None:
    folder = Path(__file__).parent
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *(str(folder / test) for test in TESTS)]
    environment = {**os.environ, "RECIPES_THROUGH_GRPC_PROXY": "1"}
    done = subprocess.run(command, cwd=folder.parents[1], env=environment, capture_output=True, text=True, check=False)
    record_property(NESTED_OUTPUT, done.stdout)
    assert done.returncode == 0, done.stdout
