"""Publishes pages through Wagtail's admin, and searches the site for them. Runs in ``manage.py shell``."""

import time
from collections.abc import Callable

WORDS = ("apricot", "blueberry", "coconut", "damson", "elderberry", "feijoa")
WAIT_SECONDS = 120


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, "the worker makes no progress"
        time.sleep(0.1)


def main() -> None:
    import django
    import wagtail
    from django.contrib.auth.models import User
    from django.test import Client
    from wagtail.models import Site

    from recipes.integrations.django.tasks_api import backends, signals

    results = []
    signals.task_enqueued.connect(lambda task_result, **_: results.append(task_result), weak=False)
    until(backends["default"]._queues.service.workers)  # only a waiting worker can overtake a commit
    browser = Client()
    browser.force_login(User.objects.create_superuser("editor"))
    url = f"/admin/pages/add/home/homepage/{Site.objects.get().root_page_id}/"
    for word in WORDS:
        response = browser.post(url, {"title": word, "slug": word, "action-publish": "action-publish"})
        assert response.status_code == 302, f"{word} was not published"
    until(lambda: all(result.refresh() or result.is_finished for result in results))

    failed = sum(result.status == "FAILED" for result in results)
    found = sum(f'href="/{word}/"' in browser.get("/search/", {"query": word}).text for word in WORDS)
    print(  # the site's process cannot import tests.campaigns.summary
        f"Summary: with Wagtail {wagtail.__version__} and Django {django.__version__}, "
        f"{failed} of {len(results)} jobs failed, and {found} of {len(WORDS)} pages were searchable"
    )
    assert results
    assert (failed, found) == (0, len(WORDS))


if __name__ == "__main__":
    main()
