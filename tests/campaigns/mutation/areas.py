"""The modules that can be mutated, those that carry the guarantees, and the tests that were written for them."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]

PACKAGES = ("kvserver", "recipes")

_OMITTED = (
    "*_pb2.py",  # These files are generated.
    "windows*.py",  # The campaign runs only on Linux.
    # This code kills processes that it finds in the system's process table, so a mutant could kill unrelated ones.
    "ctl/process/*.py",
)

_UNUSED_TESTS = {"bench", "campaigns", "compatibility", "docs", "examples", "platforms", "support", "tools"}
"""These test the tools and the manual, or need programs other than this checkout's."""

TEST_PATHS = sorted(
    path.relative_to(ROOT).as_posix()
    for path in (ROOT / "tests").iterdir()
    if path.match("test_*.py") or (path.is_dir() and path.name not in _UNUSED_TESTS)
)

_FURTHER_TESTS = {
    "_core": ("tests/recipes/backlogs/",),
    "pubsub": ("tests/recipes/backlogs/",),
    "integrations": ("tests/recipes/fanout/", "tests/recipes/outbox/"),
    "embedded": ("tests/embedded/",),
}
"""The tests of a package that are not in the directory with its name."""


@dataclass(frozen=True)
class Area:
    """A part of the library or the server.

    Attributes:
        patterns: Its modules, relative to the checkout and without the suffix.
        tests: The node id prefixes of its own tests. They run first, and count even if they are in the slow suite.
    """

    patterns: tuple[str, ...]
    tests: tuple[str, ...]

    @property
    def modules(self) -> list[str]:
        """The paths of its modules, relative to the checkout."""
        paths = [path for pattern in self.patterns for path in ROOT.glob(f"{pattern}.py")]
        return sorted(path.relative_to(ROOT).as_posix() for path in paths)


def _in(package: str, names: str) -> tuple[str, ...]:
    return tuple(f"{package}/{name}" for name in names.split())


AREAS = {
    "locks": Area(("recipes/locks/*",), ("tests/recipes/locks/",)),
    "discovery": Area(
        (
            *_in("recipes/discovery", "registration shared_registration discovery instance_set"),
            *_in("recipes/discovery", "removal_grace outlier_ejection"),
            *_in("recipes/_core", "mirror/prefix_mirror mirror/mirror_proof leases/leased_key"),
        ),
        ("tests/recipes/discovery/", "tests/recipes/core/"),
    ),
    "groups": Area(
        (
            *_in("recipes/pubsub/consumer_group", "shard_state/* committer offsets shard"),
            *_in("recipes/pubsub/consumer_group/delivery", "delivery batch batch_pacing series"),
        ),
        ("tests/recipes/pubsub/",),
    ),
    "topics": Area(_in("recipes/pubsub", "topic subscriber trimmer"), ("tests/recipes/pubsub/",)),
    "queue": Area(
        ("recipes/jobs/queue/**/*",), _in("tests/recipes", "jobs/ service/calls/ ctl/admin/test_queue_jobs.py")
    ),
    "cron": Area(("recipes/jobs/cron/*",), _in("tests/recipes", "jobs/ ctl/admin/test_cron.py")),
    "schedules": Area(("recipes/jobs/schedules/*",), _in("tests/recipes", "jobs/ service/test_task_schedules.py")),
    "settings": Area(
        _in("recipes/config", "reading/* reloader json_schema/bases json_schema/field_type"), ("tests/recipes/config/",)
    ),
    "outbox": Area(("recipes/integrations/_outbox/*",), ("tests/recipes/outbox/",)),
    "client": Area(
        ("recipes/client/**/*", "recipes/_runtime/event_loops/*"),
        _in("tests/recipes", "client/ runtime/ sync/ test_store_replaced.py test_interpreter_fallbacks.py"),
    ),
    "health": Area(_in("recipes/discovery", "health_check network_check"), ("tests/recipes/discovery/",)),
    "lease": Area(("kvserver/lease/*",), ("tests/kvserver/lease/",)),
    "raft": Area(("kvserver/raft/*",), ("tests/kvserver/raft/",)),
    "wal": Area(("kvserver/storage/wal*",), ("tests/kvserver/storage/",)),
    "mvcc": Area(("kvserver/mvcc/*",), ("tests/kvserver/mvcc/",)),
    "auth": Area(
        ("kvserver/auth/*",), _in("tests/kvserver", "auth/ node/test_authorization.py node/test_auth_replication.py")
    ),
}

MODULES = {module: area for area in AREAS.values() for module in area.modules}
"""The area of each module."""

OWN_TESTS = tuple(prefix for area in AREAS.values() for prefix in area.tests)


def product_modules(root: Path) -> list[str]:
    """Return the paths of all modules that can be mutated, relative to ``root``."""
    paths = (path for package in PACKAGES for path in (root / package).rglob("*.py"))
    return sorted(path.relative_to(root).as_posix() for path in paths if not any(map(path.match, _OMITTED)))


@cache
def own_tests(module: str) -> tuple[str, ...]:
    """Return the node id prefixes of the tests that were written for a module's area, or else for its package."""
    if module in MODULES:
        return MODULES[module].tests
    top, package, *_ = module.split("/")
    parent = f"tests/{top}"
    mirror = f"{parent}/{package.lstrip('_')}/"
    return (mirror if (ROOT / mirror).is_dir() else f"{parent}/test_", *_FURTHER_TESTS.get(package, ()))
