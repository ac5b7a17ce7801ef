"""``python -m tests.bench.logins``: how many wrong passwords per second a member checks for one address.

It starts its own server on the loopback interface. Several connections send wrong passwords for a user whose password
the server has cached. In the second run, correct clients log in from the same address meanwhile.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc

from kvserver.proto import rpc_pb2
from tests.bench import users
from tests.support.processes import NodeProcess

SECONDS = 60
WRONG_CONNECTIONS = 8
WARM_UP_LOGINS = 10
"""After this many wrong passwords, the backoff has reached its maximum."""

CORRECT_INTERVAL_SECONDS = 0.5

OUTCOMES = {grpc.StatusCode.INVALID_ARGUMENT: "rejected", grpc.StatusCode.RESOURCE_EXHAUSTED: "turned away"}


def log_in(channel: grpc.Channel, password: str) -> str:
    """Return the outcome of a login."""
    request = rpc_pb2.AuthenticateRequest(name="root", password=password).SerializeToString()
    try:
        channel.unary_unary("/etcdserverpb.Auth/Authenticate")(request, timeout=SECONDS)
    except grpc.RpcError as error:
        return OUTCOMES[error.code()]
    return "accepted"


def repeat_logins(endpoint: str, passwords: Iterator[str], interval: float, done: threading.Event) -> Counter[str]:
    """Log in on a connection of its own, and count the outcomes until the run is done."""
    outcomes: Counter[str] = Counter()
    with grpc.insecure_channel(endpoint, [("grpc.use_local_subchannel_pool", 1)]) as channel:
        while not done.wait(interval):
            outcome = log_in(channel, next(passwords))
            outcomes[outcome] += not done.is_set()
    return outcomes


def measure(correct_clients: int) -> None:
    """Print the outcomes of one run on a new server."""
    wrong_passwords = map(str, itertools.count())
    done = threading.Event()
    with (
        NodeProcess() as node,
        grpc.insecure_channel(node.endpoint) as channel,
        ThreadPoolExecutor(WRONG_CONNECTIONS + correct_clients) as pool,
    ):
        users.enable(channel, b"key")
        for _ in range(WARM_UP_LOGINS):
            log_in(channel, next(wrong_passwords))
        guessers = [
            pool.submit(repeat_logins, node.endpoint, wrong_passwords, 0, done) for _ in range(WRONG_CONNECTIONS)
        ]
        clients = [
            pool.submit(repeat_logins, node.endpoint, itertools.repeat(users.PASSWORD), CORRECT_INTERVAL_SECONDS, done)
            for _ in range(correct_clients)
        ]
        try:
            time.sleep(SECONDS)
        finally:
            done.set()
        stopped = time.monotonic()
        wrong = sum((one.result() for one in guessers), Counter[str]())
        outcome = log_in(channel, users.PASSWORD)
        recovery = time.monotonic() - stopped
        right = sum((one.result() for one in clients), Counter[str]())
    print(
        f"with {correct_clients} correct clients: {wrong['rejected'] / SECONDS:.2f} wrong passwords checked per second"
    )
    print(f"  wrong passwords: {dict(wrong)}; right passwords: {dict(right)}")
    print(f"  the right password was {outcome} {recovery:.1f} s after the wrong ones stopped")


if __name__ == "__main__":
    measure(correct_clients=0)
    measure(correct_clients=4)
