"""Tokens end when nobody uses them, wherever that would be; members tell each other of uses, but seldom."""

from __future__ import annotations

from kvserver.auth import tokens as module
from kvserver.auth.tokens import Token, Tokens

A, B = b"a" * 32, b"b" * 32


def whose(token: Token | None) -> str:
    return "" if token is None else token.user


def test_idle_token_expires_after_its_ttl() -> None:
    tokens = Tokens(30)
    tokens.add(A, "ann", 100)
    assert whose(tokens.use(A, 130)) == "ann"
    assert whose(tokens.use(A, 160)) == "ann"
    assert tokens.use(A, 190.1) is None
    assert tokens.use(B, 100) is None


def test_auth_token_use_is_reported_to_other_members_at_most_every_third_of_the_ttl() -> None:
    tokens = Tokens(30)
    tokens.add(A, "ann", 100)
    tokens.add(B, "bob", 100)
    assert tokens.use(A, 105)
    # All members know of the login, so a use shortly after it needs no report.
    assert tokens.take_unreported(110, 10) == []
    assert tokens.use(A, 111)
    assert tokens.take_unreported(111, 10) == []
    assert tokens.use(B, 111.5)
    assert tokens.use(A, 112)
    assert tokens.take_unreported(112, 1) == [(A, 0)]
    assert tokens.take_unreported(112, 1) == [(B, 0.5)]
    assert tokens.use(A, 121)
    assert tokens.take_unreported(125, 10) == []
    assert tokens.use(A, 121.5)
    assert tokens.take_unreported(125, 10) == [(A, 3.5)]


def test_token_used_on_one_member_stays_valid_on_another() -> None:
    here, there = Tokens(30), Tokens(30)
    for member in (here, there):
        member.add(A, "ann", 100)
    for second in range(100, 400):
        assert whose(here.use(A, second)) == "ann"
        for digest, age in here.take_unreported(second, 10):
            for member in (here, there):
                member.used(digest, second - age)
    assert whose(there.use(A, 401)) == "ann"


def test_unused_auth_tokens_are_listed_for_removal_only_after_ttl_plus_a_grace_period() -> None:
    tokens = Tokens(30)
    for number in range(5):
        tokens.add(bytes([number]) * 32, "ann", 100)
    tokens.used(bytes(32), 120)
    assert tokens.idle(145, 10) == []
    assert tokens.idle(146, 3) == [bytes([number]) * 32 for number in (1, 2, 3)]
    for digest in tokens.idle(146, 10):
        tokens.end(digest)
    assert len(tokens) == 1
    tokens.end(A)


def test_least_recently_used_token_is_evicted_at_the_token_limit(monkeypatch: object) -> None:
    monkeypatch.setattr(module, "TOKENS_MAX", 2)  # type: ignore[attr-defined]
    tokens = Tokens(30)
    tokens.add(A, "ann", 100)
    tokens.add(B, "bob", 100)
    tokens.used(A, 101)
    tokens.add(b"c" * 32, "cid", 102)
    assert [whose(tokens.use(digest, 102)) for digest in (A, B)] == ["ann", ""]


def test_token_ttl_restarts_when_the_member_starts() -> None:
    tokens = Tokens(30)
    tokens.restore([(A, "ann")], 0)
    tokens.begin(1000)
    assert whose(tokens.use(A, 1030)) == "ann"
