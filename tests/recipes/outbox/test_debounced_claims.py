"""The inbox tells the calls of a debounced job apart, although they share its id."""

from __future__ import annotations

import pytest

from recipes._core.metadata import now_ms
from recipes.integrations._outbox.inbox import KEEP_CLAIMS
from recipes.integrations._outbox.rows import digest
from recipes.sync import Job
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("no_checks")


def test_each_call_is_claimed_once_even_with_the_same_arguments(shop):
    claims = []

    @shop.svc.task
    def refresh(job: Job) -> None:
        with shop.begin() as session:
            is_new = shop.inbox.claim(session, job)
        job.nack(delay=0 if job.tries == 1 else 600)
        claims.append(is_new)

    shop.svc.start()
    job_id = refresh.options(debounce="pen").enqueue()
    until(lambda: len(claims) == 2)
    assert refresh.options(debounce="pen").enqueue() == job_id
    until(lambda: len(claims) == 4)
    assert claims == [True, False, True, False]


@pytest.mark.parametrize(("age_ms", "is_new"), [(0, False), (3_600_000, True)])
def test_claim_of_0_8_0_covers_only_the_calls_before_it(shop, namespace, age_ms, is_new):
    claims = []

    @shop.svc.task(name="refresh")
    def refresh(job: Job) -> None:
        with shop.begin() as session:
            claims.append(shop.inbox.claim(session, job))

    job_id = refresh.options(debounce="pen").enqueue()
    expires_ms = now_ms() - age_ms + int(KEEP_CLAIMS.total_seconds() * 1000)
    shop.execute(f"INSERT INTO recipes_inbox VALUES ('{digest(namespace, 'queue', 'refresh', job_id)}', {expires_ms})")
    shop.svc.start()
    until(lambda: claims)
    assert claims == [is_new]
