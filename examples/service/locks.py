"""Distributed locks: two processes deposit into one account, and no update is lost.

    python -m examples.service.locks

It prints::

    the balance is 300 after 20 deposits of 10
    the account is busy
"""

from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

from recipes.sync import AcquireTimeoutError, Put, Service

svc = Service("bank", namespace="examples/")


def read_balance() -> int:
    item = svc.client.get("balances/ada")
    return int(item.text) if item else 0


def deposit(amount: int, timeout: float = 60) -> None:
    with svc.lock("locks/accounts/ada", timeout=timeout) as held:
        write = Put("balances/ada", str(read_balance() + amount))
        # The guard rejects the write if this process has lost the lock in the meantime.
        if not svc.client.txn(when=[held.guard()], then=[write]).succeeded:
            raise held.lost_error()


if __name__ == "__main__":
    svc.client.put("balances/ada", "100")
    with ProcessPoolExecutor(2, get_context("spawn")) as processes:
        list(processes.map(deposit, [10] * 20))
        print(f"the balance is {read_balance()} after 20 deposits of 10")

        with svc.lock("locks/accounts/ada", timeout=60):
            try:
                processes.submit(deposit, 10, timeout=1).result()
            except AcquireTimeoutError:
                print("the account is busy")
