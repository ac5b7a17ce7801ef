"""Runs etcdctl against a member of a cluster that may be electing a leader."""

from __future__ import annotations

from tests.support.clusters import MemberProcess
from tests.support.etcd import Output, etcdctl
from tests.support.waiting import until


def ctl(member: MemberProcess, *args: str) -> str:
    """Run etcdctl against a member until it succeeds: elections take their time."""
    answers: list[Output] = []

    def succeeded() -> bool:
        answers.append(etcdctl(member.endpoint, *args))
        return not answers[-1].exit_code

    until(succeeded, lambda: f"{args}: {answers[-1].stderr.decode()}")
    return answers[-1].stdout.decode()
