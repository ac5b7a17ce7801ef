"""Hot reload: a running service applies a valid change, and rejects an invalid one.

    python -m examples.service.config

It also logs a warning about the invalid document. It prints::

    pool created with size 4
    pool resized from 4 to 8
    size 0 was rejected, so the pool still has 8
"""

from threading import Event

from pydantic import BaseModel, Field

from recipes.sync import Service


class Settings(BaseModel):
    pool_size: int = Field(default=4, gt=0, le=100)


svc = Service("search", namespace="examples/")
# Without a default, the service starts only if the settings are stored.
settings = svc.config("config/search", Settings)
resized = Event()


@settings.on_change("pool_size", initial=True)
def resize(old: int | None, new: int) -> None:
    if old is None:
        print(f"pool created with size {new}")
    else:
        print(f"pool resized from {old} to {new}")
        resized.set()


if __name__ == "__main__":
    svc.client.put("config/search", '{"pool_size": 4}')
    with svc:
        settings.update(pool_size=8)  # as `kvctl config set` does
        resized.wait()

        svc.client.put("config/search", '{"pool_size": 0}')  # bypasses the validation
        settings.wait_refused(timeout=30)
        print(f"size 0 was rejected, so the pool still has {settings.current.pool_size}")
