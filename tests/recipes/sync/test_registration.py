"""Registrations of blocking programs, whose checks block too."""

from __future__ import annotations

import threading
import time

from recipes.sync import Client, RegistrationState, Registry

SECONDS = 60


def test_slow_health_check_delays_neither_registering_nor_deregistering_an_instance(
    endpoint: str, namespace: str
) -> None:
    serving = threading.Event()

    def answers() -> bool:
        return serving.wait(SECONDS)

    with Client(endpoint, namespace=namespace) as client, Registry(client).discover("web") as view:
        began = time.monotonic()
        with Registry(client).register("web", "a:1", check=answers):
            pass
        with Registry(client).register("web", "a:1", check=answers) as registration:
            assert time.monotonic() - began < SECONDS / 2
            assert registration.state is RegistrationState.PENDING
            serving.set()
            view.wait_for(timeout=SECONDS)
