"""Member readings, hostile keys and a schema with secrets for the console to show."""

from __future__ import annotations

import pydantic

from recipes import Client, Flag, HotConfig
from recipes.client.cluster import Member
from recipes.client.maintenance import MemberStatus
from recipes.ctl.inventory.alerts.monitor import MemberState
from tests.support.waiting import eventually

HOSTILE = (
    b"<script>alert(1)</script>",
    b'"><img src=x onerror=alert(1)>',
    b"{{ 1/0 }}{% raw x %}",
    b"\xff\xfe",
    "right\u202eleft".encode(),
    b"a\nb\r\nc",
    b"..",
    b"?key=x&y#z",
    b"%41",
)


def reading(number: int, leader: int | None, *, is_spare: bool = False) -> MemberState:
    """Return a member that follows a leader; None for one that does not answer."""
    status = None if leader is None else MemberStatus(number, leader, "3.7.4", 1, 0, 0, 1, 1, 1, is_spare, ())
    return MemberState(Member(number, f"m{number}", (), (f"http://m{number}",), is_spare), status, 0, "", "")


class Database(pydantic.BaseModel):
    host: str = "db"
    password: pydantic.SecretStr = pydantic.SecretStr("")

    @pydantic.model_validator(mode="after")
    def can_log_in(self) -> Database:
        if self.host == "rejected":
            raise ValueError(f"cannot log in with {self.password.get_secret_value()}")
        return self


class Settings(pydantic.BaseModel):
    db: Database = Database()
    beta: Flag = pydantic.Field(Flag(), json_schema_extra={"writeOnly": True})


async def store_schema(kv: Client, key: str, model: type[pydantic.BaseModel] = Settings) -> None:
    before = await kv.get(f"{key}@schema")

    async def is_replaced() -> bool:
        return await kv.get(f"{key}@schema") != before

    async with HotConfig(kv, key, model=model, default=model()):
        await eventually(is_replaced)
