"""``problems``: lists what does not do its job in the processes of services."""

from __future__ import annotations

import time

from recipes.client.types import Json
from recipes.console.formatting import length
from recipes.ctl.core.application import connected, one_name, show
from recipes.ctl.core.invocation import Invocation
from recipes.inventory.problems import read_problems


def run(invocation: Invocation) -> None:
    """Print the problems of all services, or of one."""
    name = one_name(invocation, "service")
    records = []
    for service, host, pid, problem in connected(invocation, lambda client: read_problems(client, name)):
        record: dict[str, Json] = {
            "service": service,
            "host": host,
            "pid": pid,
            "kind": problem.kind,
            "subject": problem.subject,
            "cause": problem.cause,
            "remedy": problem.remedy,
            "since": problem.since.isoformat(),
        }
        if invocation.printer().name != "json":
            record["age"] = length(max(0.0, time.time() - problem.since.timestamp()))
            record["problem"] = str(problem)
        records.append(record)
    show(invocation, records, ("service", "host", "pid", "age", "problem"))
