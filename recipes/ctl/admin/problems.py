"""``problems``: lists what does not do its job, in the applications and in the cluster.

In the JSON of an alert, ``host`` is empty, ``pid`` is 0, and ``since`` is the time of the check. In a pipe and in JSON,
the notes name only what was not checked, and the namespaces within this one that have problems.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime

from recipes._core.quantities import length, many
from recipes._runtime.kvctl_command import kvctl_command
from recipes.ctl.admin.console import connection_of
from recipes.ctl.core.application import Record, connected, is_table_on_terminal, one_name, show
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.inventory.alerts.cluster_alerts import NOT_CHECKED, Alert
from recipes.ctl.inventory.alerts.diagnosis import diagnose
from recipes.service.monitoring.problem_record import ProcessProblem


def run(invocation: Invocation) -> None:
    """Print all problems, or those of one service. Notes go to stderr, so that a healthy system has an empty list."""
    name = one_name(invocation, "service")
    is_json = invocation.printer().name == "json"
    connection = connection_of(invocation)
    namespace = invocation.flags.text("namespace")
    alerts, reports, error = connected(invocation, lambda client: diagnose(connection, client, name))
    if name is not None:
        alerts = [one for one in alerts if (one.namespace, one.service) == (namespace, name) or _affects_all(one)]
    notes = list(filter(_is_note, alerts))
    is_for_person = is_table_on_terminal(invocation)
    if not is_for_person:
        # For a script, leave out advice and the alerts of nested namespaces. A script that watches production must not
        # react to a namespace such as staging/.
        nested = [one for one in alerts if one.namespace not in ("", namespace) and not _is_note(one)]
        alerts = [one for one in alerts if one.namespace in ("", namespace)]
        notes = [*(note for note in notes if note.kind == NOT_CHECKED), *_namespace_notes(nested)]

    records = [_reported(report, namespace, is_json=is_json) for report in reports]
    for alert in alerts:
        if not alert.reports and not _is_note(alert):
            records.append(_derived(alert, is_json=is_json))
        elif alert.namespace != namespace:
            records += [_reported(one, alert.namespace, is_json=is_json, is_nested=True) for one in alert.reports]
    records.sort(key=lambda record: record["level"] != "bad")

    if records or (error is None and not is_for_person):
        show(invocation, records, ("service", "host", "pid", "age", "problem"))
    elif error is None:
        is_partial = any(note.kind == NOT_CHECKED for note in notes)
        invocation.line("No problems were found in what could be checked." if is_partial else "No problems were found.")
    invocation.stdout.flush()
    for note in notes:
        invocation.eprint(f"Note: {note.what}. {note.advice}")
    if error is not None:
        raise CommandError(EXIT_ERROR, str(error))


def _namespace_notes(omitted: Iterable[Alert]) -> Iterator[Alert]:
    for namespace, count in Counter(alert.namespace for alert in omitted).items():
        command = kvctl_command("problems", namespace=namespace)
        yield Alert("info", f"The namespace {namespace} has {many(count, 'problem')}", f"For its list, run: {command}")


def _affects_all(alert: Alert) -> bool:
    return alert.level == "bad" or alert.kind == NOT_CHECKED


def _is_note(alert: Alert) -> bool:
    return alert.level == "info" or alert.kind == NOT_CHECKED


def _reported(report: ProcessProblem, namespace: str, *, is_json: bool, is_nested: bool = False) -> Record:
    """Return the row of a process's problem. With ``is_nested``, its namespace is not the command's."""
    service, host, pid, problem = report
    record: Record = {
        "service": service,
        "host": host,
        "pid": pid,
        "kind": problem.kind,
        "subject": problem.subject,
        "cause": problem.cause,
        "remedy": problem.remedy,
        "since": problem.since.isoformat(),
        "level": "warn",
        "namespace": namespace,
    }
    if not is_json:
        record["age"] = length(max(0.0, time.time() - problem.since.timestamp()))
        record["problem"] = f"in namespace {namespace}, {problem}" if is_nested else str(problem)
    return record


def _derived(alert: Alert, *, is_json: bool) -> Record:
    """Return the row of an alert. It has no process and no known beginning, but scripts rely on the fields' types."""
    record: Record = {
        "service": alert.service,
        "host": "",
        "pid": 0,
        "kind": alert.kind,
        "subject": alert.subject,
        "cause": alert.what,
        "remedy": alert.advice,
        "since": datetime.now(UTC).isoformat(timespec="seconds"),
        "level": alert.level,
        "namespace": alert.namespace,
    }
    if not is_json:
        record |= {"pid": None, "age": None, "problem": f"{alert.what}. {alert.advice}"}
    return record
