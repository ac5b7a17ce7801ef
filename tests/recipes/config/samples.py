"""A model, a reload callback and YAML documents that the tests of ``kvctl`` use too."""

from __future__ import annotations

from pydantic import AliasChoices, BaseModel, Field, SecretStr

from recipes import Flag


class Database(BaseModel, extra="forbid"):
    host: str = "localhost"
    port: int = 5432
    password: SecretStr = SecretStr("")


class Shop(BaseModel, extra="forbid"):
    price: int = Field(10, le=100)
    level: str = Field("INFO", validation_alias=AliasChoices("level", "log_level"))
    db: Database = Database()
    limits: dict[str, int] = {}
    hosts: list[str] = []
    beta: Flag = Flag(True)


def resize(old: int | None, new: int) -> None:
    if new == 13:
        raise ConnectionError("with the password s3cret")


def repeated(first: str, frame: str, levels: int) -> str:
    """Return a YAML document in which each anchor holds nine aliases of the one before it."""
    lines = [f"a{level}: &a{level} {frame % (f'*a{level - 1}, ' * 9)}" for level in range(1, levels + 1)]
    return "\n".join([f"a0: &a0 {first}", *lines, ""])


# These are small enough that a test fails, instead of exhausting the memory, if the limit is missing.
NESTED_ALIASES = repeated("x", "[%s]", 5)
NESTED_MERGES = repeated("{x: 1}", "{<<: [%s]}", 5)
