"""``python -m tests.platforms NAME [--short | --make-test | pytest's arguments]``: test another Python or packages."""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from functools import partial

from tests.platforms import pythons

PYTHONS = {
    **{version: partial(pythons.of_version, version) for version in pythons.LATER_VERSIONS},
    "newest": partial(pythons.of_version, pythons.NEWEST_VERSION),
    "windows": pythons.windows,
    "oldest": pythons.oldest,
    "protobuf5": pythons.protobuf5,
    "protobuf-newest": pythons.protobuf_newest,
}

_PARALLEL = ["-n", "3", "--dist", "loadfile"]

_PROTOBUF = [
    *("-m", "not hypothesis", "-k", "not etcd"),
    "tests/platforms/test_daily_use.py",
    "tests/kvserver/web/test_jsonpb.py",
    "tests/kvserver/web/test_recorded_responses.py",
    "tests/kvserver/wire/test_foreign_clients.py",
]
"""gRPC, the JSON gateway and the recipes."""

_NEEDS_NEW_PROTOBUF = [
    "tests/tools/test_protobufs.py",
    "tests/compatibility/differential/test_clients.py",
    "tests/examples",
]
"""These run the code generator, or code of others that it generated."""

_INTERPRETER = [
    *_PARALLEL,
    *("-k", "not etcd"),
    "tests/recipes/runtime/test_busy_handlers.py",
    "tests/recipes/runtime/test_loop_shutdown.py",
    "tests/recipes/integrations/test_tornado_serve.py",
    "tests/recipes/service/test_shutdown.py",
    "tests/recipes/sync/test_bridge.py",
    "tests/recipes/sync/test_child_exit.py",
    "tests/recipes/sync/test_exit_wait.py",
    "tests/recipes/sync/test_finalizers.py",
    "tests/recipes/sync/test_gevent.py",
    "tests/recipes/sync/test_interrupt_handlers.py",
    "tests/recipes/sync/test_interrupts.py",
    "tests/recipes/sync/test_log_handlers.py",
    "tests/recipes/sync/test_loop_bypass.py",
    "tests/recipes/sync/test_processes.py",
    "tests/recipes/sync/test_signal_errors.py",
    "tests/embedded/test_lifecycle.py::test_client_restarts_a_killed_embedded_server_under_gevent",
]
"""Interrupts, shutdown, child processes, logging and gevent, whose details change with each Python version."""

_LIBRARY = [
    "tests/recipes",
    *(f"--ignore-glob=tests/recipes/ctl/{name}" for name in ("test_*.py", "process", "sidecar")),
]
"""The library's tests. Of kvctl's, this has only those of the admin commands."""

WHOLE = {
    **dict.fromkeys(pythons.LATER_VERSIONS, _INTERPRETER),
    "oldest": [*_PARALLEL, "--suite=main", *(f"--ignore={path}" for path in _NEEDS_NEW_PROTOBUF)],
    "protobuf5": _PROTOBUF,
    "protobuf-newest": _PROTOBUF,
    "newest": [
        *_PARALLEL,
        "tests/embedded",
        "tests/platforms",
        *_LIBRARY,
        "tests/kvserver/storage",
        "tests/kvserver/wire",
    ],
    "windows": [*_PARALLEL, "tests/embedded", "tests/platforms", *_LIBRARY, "tests/kvserver/storage"],
}

_SQLALCHEMY_INTERNALS = "tests/recipes/outbox/test_expired_fields.py"
"""Only this slow file tests the replacement of a session's ``get_bind``, which depends on SQLAlchemy's version."""

SECOND_RUN = {
    "oldest": [
        *_PARALLEL,
        *("-m", "slow and not release", "-k", "not (etcd or postgresql or mariadb)"),
        _SQLALCHEMY_INTERNALS,
        "tests/recipes/outbox/test_django.py",
        "tests/recipes/outbox/test_relay.py",
        "tests/recipes/config",
    ]
}
"""The slow tests that depend on the versions of SQLAlchemy, Django and pydantic. They follow the whole run."""

_LONG = [
    "recipes/client/test_cancellation_safe.py",
    "recipes/config/test_update.py",
    "recipes/ctl/admin",
    "recipes/jobs/test_queue_order.py",
    "recipes/locks/test_acquirable.py",
    "recipes/locks/test_countdown.py",
    "recipes/locks/test_mutual_exclusion.py",
    "recipes/pubsub/test_group_subscriber.py",
    "recipes/pubsub/test_group_subscriber_failures.py",
    "recipes/pubsub/test_offsets.py",
    "recipes/pubsub/test_retention.py",
    "recipes/test_exports.py",
    "kvserver/storage/test_wal_io_errors.py",
    "kvserver/storage/test_wal_power_loss.py",
]

SHORT = {
    **WHOLE,
    "oldest": [
        *_PARALLEL,
        *_PROTOBUF,
        "tests/recipes/config/test_flags.py",
        "tests/recipes/config/test_update.py",
        "tests/recipes/integrations",
        "tests/recipes/core/test_telemetry.py",
        _SQLALCHEMY_INTERNALS,
        "tests/kvserver/wire/test_hpack_decoder.py",
    ],
    "newest": [
        *WHOLE["newest"],
        # Use four workers, as `make test` does, because these tests spend more than half of their time waiting.
        *("-n", "4"),
        "-k",
        "not etcd",
        "-m",
        "not (slow or hypothesis)",
        *(f"--ignore-glob=tests/{name}" for name in _LONG),
    ],
    "windows": [
        "--timeout=300",
        "tests/embedded/test_lifecycle.py",
        "tests/platforms",
        "tests/kvserver/storage/test_fs.py",
    ],
}
"""What continuous integration has time for."""


def make_test(version: str) -> int:
    """Run ``make test`` in a temporary virtual environment of a Python version; return its exit code."""
    python = pythons.executable_of(version)
    with tempfile.TemporaryDirectory() as venv:
        return subprocess.call(["make", "test", f"PYTHON={python}", f"VENV={venv}"], cwd=pythons.ROOT)


def run_pytest(python: pythons.Interpreter, arguments: list[str]) -> int:
    """Run pytest on another Python; return its exit code."""
    # The output goes through a pipe, because Python does not start under Wine if its output is a file of the host.
    with subprocess.Popen(
        [*python.command, "-m", "pytest", "-q", *arguments],
        cwd=pythons.ROOT,
        env=python.environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    ) as tests:
        for line in tests.stdout:
            print(line.decode(errors="replace").rstrip(), flush=True)
    return tests.returncode


def main() -> int:
    """Return the tests' exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.platforms", description=__doc__, allow_abbrev=False)
    parser.add_argument("python", choices=PYTHONS)
    parser.add_argument("--short", action="store_true", help="only what continuous integration runs")
    parser.add_argument("--make-test", action="store_true", help="the whole of make test, for a version such as 3.12")
    options, arguments = parser.parse_known_args()
    if options.make_test and (options.python not in pythons.LATER_VERSIONS or options.short or arguments):
        parser.error(f"--make-test takes one of {', '.join(pythons.LATER_VERSIONS)}, and no other arguments")
    try:
        if options.make_test:
            return make_test(options.python)
        python = PYTHONS[options.python]()
    except pythons.SetupError as error:
        sys.exit(str(error))
    if options.short:
        arguments = [*SHORT[options.python], *arguments]
    if arguments:
        return run_pytest(python, arguments)
    exit_code = run_pytest(python, WHOLE[options.python])
    if exit_code == 0 and options.python in SECOND_RUN:
        return run_pytest(python, SECOND_RUN[options.python])
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
