"""Publishes pages through Wagtail's admin, and searches the site for them. Runs in ``manage.py shell``.

With the outbox, it has the store killed after the first pages, and started again before the last ones.
"""

import os
import time
from collections.abc import Callable, Sequence

WORDS = ("apricot", "blueberry", "coconut", "damson", "elderberry", "feijoa")
WAIT_SECONDS = 120

OPTION_VARIABLE = "CAMPAIGN_OPTION"
KILL_STORE = "kill the store"
START_STORE = "start the store"


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, "the worker makes no progress"
        time.sleep(0.1)


def request(action: str) -> None:
    """Have the campaign's process do something, and wait until it has."""
    print(action, flush=True)
    input()


def main() -> None:
    import django
    import wagtail
    from django.contrib.auth.models import User
    from django.test import Client
    from wagtail.models import Site

    from recipes.integrations.django.tasks_api import backends, signals

    results = []
    signals.task_enqueued.connect(lambda task_result, **_: results.append(task_result), weak=False)
    # Wait for the task workers to start, because only a running worker can start a job before its transaction commits.
    until(backends["default"]._queues.service.workers)
    browser = Client()
    browser.force_login(User.objects.create_superuser("editor"))
    url = f"/admin/pages/add/home/homepage/{Site.objects.get().root_page_id}/"

    def publish(words: Sequence[str]) -> int:
        """Publish a page for each word, and return how many jobs that has enqueued."""
        before = len(results)
        for word in words:
            response = browser.post(url, {"title": word, "slug": word, "action-publish": "action-publish"})
            assert response.status_code == 302, f"{word} was not published"
        return len(results) - before

    if os.environ[OPTION_VARIABLE] == "outbox":
        publish(WORDS[:2])
        request(KILL_STORE)
        in_outage = publish(WORDS[2:4])
        request(START_STORE)
        publish(WORDS[4:])
        assert in_outage, "no job was enqueued while the store was down"
        setup = f"with `outbox` and the store killed while {in_outage} jobs were enqueued"
    else:
        publish(WORDS)
        setup = f"with Wagtail {wagtail.__version__}, Django {django.__version__} and `on_commit`"
    # `refresh` raises an exception if a job was lost.
    until(lambda: all(result.refresh() or result.is_finished for result in results))

    failed = sum(result.status == "FAILED" for result in results)
    found = sum(f'href="/{word}/"' in browser.get("/search/", {"query": word}).text for word in WORDS)
    # Print the summary directly, because the site's process cannot import `tests.campaigns.summary`.
    print(
        f"Summary: {setup}, {len(results) - failed} of {len(results)} jobs succeeded, "
        f"and {found} of {len(WORDS)} pages were searchable"
    )
    assert results
    assert (failed, found) == (0, len(WORDS))


if __name__ == "__main__":
    main()
