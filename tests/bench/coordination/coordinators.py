"""Locks, elections, settings and discovery through the blocking recipes, and through kazoo and redis-py."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

from kazoo.client import KazooClient
from pydantic import BaseModel
from redis import Redis

from recipes.sync import Client, ConfigStore, Election, HotConfig, Lock, Registry

ADDRESS = "127.0.0.1:8000"

Callback = Callable[[], None]


class Settings(BaseModel):
    """What a reader validates."""

    number: int = 0


class Recipes:
    """One client of the recipe with this name."""

    def __init__(self, endpoint: str, name: str) -> None:
        self._client = Client(endpoint)
        self._name = name
        self._store = ConfigStore(self._client, name)
        self.lock: AbstractContextManager[object] = Lock(self._client, name)
        self._election = Election(self._client, name)

    def lead(self, work: Callback) -> None:
        """Campaign, work, and resign."""
        with self._election.lead(ADDRESS):
            work()

    def watch_settings(self, changed: Callback) -> None:
        """Report each valid change."""
        self._view = HotConfig(self._client, self._name, model=Settings, default=Settings()).open()
        self._view.on_change(lambda old, new: changed())

    def write_settings(self, settings: Settings) -> None:
        """Check the document against the readers' schema, and store it with a history entry."""
        self._store.publish(settings.model_dump_json())

    def watch_instances(self, changed: Callback) -> None:
        """Report each instance that comes or goes, once its address is known."""
        self._view = Registry(self._client).discover(self._name).open()
        self._view.on_change(lambda change: changed())

    def registered(self) -> AbstractContextManager[object]:
        """Register an instance that disappears with its process."""
        return Registry(self._client).register(self._name, ADDRESS)


class RecipesWithPlainPut(Recipes):
    """A writer that does the same work as kazoo's. The reader still validates each change."""

    def write_settings(self, settings: Settings) -> None:
        """Replace the document with one write."""
        self._client.put(self._name, settings.model_dump_json())


class Kazoo:
    """The same with kazoo's recipes. An instance is an ephemeral node."""

    def __init__(self, endpoint: str, name: str) -> None:
        self._client = KazooClient(endpoint)
        self._client.start()
        self._path = f"/{name}"
        self._client.ensure_path(self._path)
        self.lock = self._client.Lock(self._path)
        self._election = self._client.Election(self._path, ADDRESS)

    def lead(self, work: Callback) -> None:
        self._election.run(work)

    def watch_settings(self, changed: Callback) -> None:
        @self._client.DataWatch(self._path)
        def validate(data: bytes, stat: object) -> None:
            if data:
                Settings.model_validate_json(data)
                changed()

    def write_settings(self, settings: Settings) -> None:
        self._client.set(self._path, settings.model_dump_json().encode())

    def watch_instances(self, changed: Callback) -> None:
        @self._client.ChildrenWatch(self._path, send_event=True)
        def read_addresses(children: list[str], event: object) -> None:
            for child in children:
                self._client.get(f"{self._path}/{child}")
            if event is not None:
                changed()

    @contextmanager
    def registered(self) -> Iterator[None]:
        node = self._client.create(f"{self._path}/instance-", ADDRESS.encode(), ephemeral=True, sequence=True)
        yield
        self._client.delete(node)


class RedisPy:
    """redis-py's own lock, whose waiters poll every 100 ms by default. It expires if its holder dies."""

    def __init__(self, endpoint: str, name: str) -> None:
        self.lock = Redis.from_url(f"redis://{endpoint}").lock(name, timeout=10)


class RedisPyTuned(RedisPy):
    """The same lock, with waiters that sleep for only 1 ms between their attempts."""

    def __init__(self, endpoint: str, name: str) -> None:
        super().__init__(endpoint, name)
        self.lock.sleep = 0.001


Coordinator = Recipes | Kazoo
