"""Job queue: priorities, retries and dead letters.

    python -m examples.queue

It prints::

    mail to ada: sent
    mail to bob: sent
    mail to eve: attempt 1 failed
    mail to eve: attempt 2 failed
    dead letter: mail to eve (LookupError: unknown recipient)
"""

from __future__ import annotations

from examples.running import run
from recipes import Client, Queue


async def main(kv: Client) -> None:
    """Enqueue three jobs, process them, and list the dead letters."""
    queue = Queue(kv, "examples-mail", max_tries=2, retry_delay=0)
    await queue.put("mail to eve", priority=200)
    await queue.put("mail to bob")
    await queue.put("mail to ada", priority=10)

    async with queue.consumer() as jobs:
        while (job := await jobs.try_claim()) is not None:
            try:
                async with job:  # acknowledged on success, retried after an exception
                    if job.text == "mail to eve":
                        raise LookupError("unknown recipient")
                    print(f"{job.text}: sent")
            except LookupError:
                print(f"{job.text}: attempt {job.tries} failed")

    for letter in await queue.dead_letters():
        print(f"dead letter: {letter.text} ({letter.error})")
        await queue.discard(letter)


if __name__ == "__main__":
    run(main)
