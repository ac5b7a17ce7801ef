"""``VersionSplit``: each version's share of the calls, and who takes them when it cannot."""

from __future__ import annotations

import signal
from collections import Counter
from collections.abc import Callable, Iterable
from enum import Enum
from typing import Any

import pytest

from recipes import (
    Client,
    Ejection,
    Instance,
    NoInstanceError,
    Registry,
    Rendezvous,
    RoundRobin,
    Strategy,
    VersionSplit,
    WeightedRandom,
    ZoneFirst,
)
from recipes.discovery import load_balancing
from recipes.discovery.instance_set import Candidates, InstanceSet, candidates, without
from recipes.discovery.load_balancing import RandomKey, strategy_key

pytestmark = pytest.mark.slow

KEYS = [f"user-{number}" for number in range(2000)]


@pytest.fixture(autouse=True)
def _repeatable_draws() -> Iterable[None]:
    load_balancing._rng.seed(7)
    yield
    load_balancing._rng.seed()


def fleet(versions: str, failing: Iterable[str] = ()) -> Candidates:
    """Return an instance for each character, which is its version. The IDs are the positions."""
    instances = (Instance("carts", str(number), f"h:{number}", version=one) for number, one in enumerate(versions))
    return candidates(instances, None, frozenset(failing))


def percents(split: Strategy, instances: Candidates) -> dict[str, Any]:
    """Return each version's percentage of the calls without a key, give or take three points."""
    picks = Counter(split.pick(instances, {}).version for _ in range(2000))
    return {version: pytest.approx(calls / 20, abs=3) for version, calls in picks.items()}


def keys_on(version: str, split: Strategy, instances: Candidates) -> set[str]:
    return {key for key in KEYS if split.pick(instances, {}, key).version == version}


@pytest.mark.parametrize("versions", ["12", "1112", "12222"])
def test_share_does_not_depend_on_the_number_of_instances(versions: str) -> None:
    split = VersionSplit({"2": 10})
    assert percents(split, fleet(versions)) == {"1": 90, "2": 10}
    assert len(keys_on("2", split, fleet(versions))) == pytest.approx(200, abs=60)


def test_unnamed_versions_share_the_rest_by_their_instances() -> None:
    assert percents(VersionSplit({"3": 10, "4": 30}), fleet("11234")) == {"1": 40, "2": 20, "3": 10, "4": 30}
    assert percents(VersionSplit({}), fleet("1112")) == {"1": 75, "2": 25}


def test_weights_apply_within_a_version() -> None:
    weights = {"old": 100, "small": 1, "large": 3}
    instances = [Instance("carts", name, "h:1", version=str(name != "old"), weight=weights[name]) for name in weights]
    split = VersionSplit({"True": 100})
    picks = Counter(split.pick(instances, {}).id for _ in range(400))
    assert picks == {"small": pytest.approx(100, abs=5), "large": pytest.approx(300, abs=5)}


def test_rendezvous_spreads_random_keys_by_weight() -> None:
    instances = [Instance("carts", "small", "h:1", weight=1), Instance("carts", "large", "h:1", weight=3)]
    picks = Counter(Rendezvous().pick(instances, {}, RandomKey(key)).id for key in KEYS)
    assert picks["small"] == pytest.approx(500, abs=60)


def test_key_stays_on_its_instance_of_the_new_version_while_the_share_rises() -> None:
    shares: dict[str, float] = {}
    split, instances = VersionSplit(lambda: shares), fleet("1122")
    on_new: dict[str, str] = {}
    for shares["2"] in (0, 0.5, 10, 50, 100):
        chosen = {key: split.pick(instances, {}, key) for key in KEYS}
        before, on_new = on_new, {key: instance.id for key, instance in chosen.items() if instance.version == "2"}
        assert before.items() <= on_new.items()
        assert len(on_new) == pytest.approx(20 * shares["2"], abs=60)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("1.0", "2.0"),
        ("9.1", "10.0"),
        ("v1.9", "v1.10"),
        ("1.2", "1.2.1"),
        ("1.0-fe12ab9", "1.1-03c4d5e"),
        ("build20261230", "build20270105"),
        ("1.9", "2.0rc1"),
        ("2.0rc1", "2.0rc2"),
        ("2.0-rc.2", "2.0"),
        ("stable", "canary"),
        ("v1", "canary"),
        ("stable-41", "canary-7"),
    ],
)
def test_canary_keeps_its_keys_when_the_old_version_is_named(old: str, new: str) -> None:
    instances = candidates((Instance("carts", one, "h:1", version=one) for one in sorted((old, new))), None)
    for share in (10, 50, 90):
        named_alone = keys_on(new, VersionSplit({new: share}), instances)
        assert keys_on(new, VersionSplit({old: 100 - share, new: share}), instances) == named_alone


@pytest.mark.parametrize("second", ["9f8e7d6", "9F8E7D6", "5550123"])
@pytest.mark.parametrize("prefix", ["", "g", "main_", "1.0+"])
def test_keys_of_two_named_commit_hashes_stay_where_release_0_15_0_put_them(prefix: str, second: str) -> None:
    first, second = f"{prefix}1a2b3c4", prefix + second
    instances = candidates((Instance("carts", one, "h:1", version=one) for one in (first, second)), None)
    for share in (10, 90):
        named_alone = keys_on(first, VersionSplit({first: share}), instances)
        assert keys_on(first, VersionSplit({first: share, second: 100 - share}), instances) == named_alone


@pytest.mark.parametrize("strategy", [Rendezvous(), VersionSplit({"2": 50})], ids=["rendezvous", "split"])
def test_enum_member_goes_where_its_value_goes(strategy: Strategy) -> None:
    instances = fleet("1122")
    for member in Enum("Users", {f"USER_{number}": key for number, key in enumerate(KEYS[:40])}, type=str):
        assert strategy.pick(instances, {}, member) == strategy.pick(instances, {}, member.value)


def test_order_of_the_shares_does_not_move_keys() -> None:
    one, other = VersionSplit({"2": 10, "3": 20}), VersionSplit({"3": 20, "2": 10})
    assert keys_on("2", one, fleet("123")) == keys_on("2", other, fleet("123"))


@pytest.mark.parametrize(
    ("key", "percent"),
    [("", 89.316), ("user-7", 24.539), ("Zoë", 47.118), ("用户", 27.923), ("\udcff", 65.305), (7, 90.356)],
)
def test_every_release_moves_a_key_at_the_same_share(key: Any, percent: float) -> None:
    """Callers of two releases run side by side, so these numbers must never change."""
    assert VersionSplit({"2": percent}).pick(fleet("12"), {}, key).version == "1"
    assert VersionSplit({"2": percent + 0.001}).pick(fleet("12"), {}, key).version == "2"


def test_rendezvous_maps_keys_as_release_0_14_0_does() -> None:
    instances = [Instance("carts", name, "h:1", weight=weight) for name, weight in zip("abc", (1, 1, 2), strict=True)]
    keys = [*KEYS[:20], "", "Zoë", "用户", "\udcff"]
    for strategy in (Rendezvous(), VersionSplit({})):
        assert "".join(strategy.pick(instances, {}, key).id for key in keys) == "bbbcbabbbbccaccaccabccca"


@pytest.mark.parametrize(
    ("shares", "versions", "failing", "expected"),
    [
        pytest.param({"2": 10}, "11", "", {"1": 100}, id="new version missing"),
        pytest.param({"2": 10}, "22", "", {"2": 100}, id="old version missing"),
        pytest.param({"2": 10, "3": 30}, "13", "", {"1": 70, "3": 30}, id="the unnamed version takes over"),
        pytest.param({"2": 0}, "12", "", {"1": 100}, id="rolled back"),
        pytest.param({"2": 0}, "12", "0", {"1": 100}, id="rolled back, and the old version fails"),
        pytest.param({"2": 0}, "22", "", {"2": 100}, id="rolled back, and nothing else is left"),
        pytest.param({"2": 100}, "12", "", {"2": 100}, id="finished"),
        pytest.param({"2": 50}, "122", "12", {"1": 100}, id="new version fails beyond the ejection limit"),
        pytest.param({"2": 50}, "122", "1", {"1": 50, "2": 50}, id="new version has a working instance"),
        pytest.param({"2": 10}, "12", "01", {"1": 90, "2": 10}, id="everything fails"),
    ],
)
def test_calls_go_to_versions_that_can_take_them(
    shares: dict[str, float], versions: str, failing: str, expected: dict[str, float]
) -> None:
    assert percents(VersionSplit(shares), fleet(versions, failing)) == expected


@pytest.mark.asyncio
@pytest.mark.parametrize("in_zone", [False, True])
async def test_third_attempt_leaves_a_broken_version(kv: Client, in_zone: bool) -> None:
    for number, version in enumerate("12222"):
        await kv.put(f"services/carts/{number}", {"address": "h:1", "version": version, "metadata": {"zone": "a"}})
    split = VersionSplit({"2": 99.999})
    async with Registry(kv).discover("carts", strategy=ZoneFirst("a", split) if in_zone else split) as carts:
        tried: list[Instance] = []
        for _ in range(3):
            tried.append(carts.pick(key="user-7", exclude=tried))
    assert [instance.version for instance in tried] == ["2", "2", "1"]


@pytest.mark.asyncio
async def test_version_whose_instances_are_all_failing_gets_no_calls(kv: Client) -> None:
    for number, version in enumerate("1222"):
        await kv.put(f"services/carts/{number}", {"address": "h:1", "version": version})
    async with Registry(kv).discover("carts", strategy=VersionSplit({"2": 50}), ejection=Ejection(failures=1)) as carts:
        for instance in carts.available[1:]:
            carts.report(instance, failed=True)
        assert len(carts.ejected) == 2
        assert {carts.pick().version for _ in range(50)} == {"1"}


@pytest.mark.asyncio
@pytest.mark.parametrize(("share", "expected"), [(0, "1"), (1, "2")])
async def test_canary_takes_over_from_ejected_instances_only_if_it_has_a_share(
    kv: Client, share: int, expected: str
) -> None:
    for number, version in enumerate("1122"):
        await kv.put(f"services/carts/{number}", {"address": "h:1", "version": version})
    split = VersionSplit({"2": share})
    async with Registry(kv).discover("carts", strategy=split, ejection=Ejection(failures=1)) as carts:
        for instance in carts.available[:2]:
            carts.report(instance, failed=True)
        assert len(carts.ejected) == 2
        assert {carts.pick().version for _ in range(50)} == {expected}


@pytest.mark.asyncio
async def test_tags_can_select_a_version_without_a_share(kv: Client) -> None:
    await kv.put("services/carts/old", {"address": "h:1", "version": "1"})
    await kv.put("services/carts/new", {"address": "h:2", "version": "2", "tags": ["preview"]})
    async with Registry(kv).discover("carts", strategy=VersionSplit({"2": 0})) as carts:
        assert carts.pick(tags=["preview"]).version == "2"


def test_last_resort_without_a_share_gets_no_retry() -> None:
    old, new = fleet("12")
    last_resort = InstanceSet({old.id: old}, "view", {new.id: new}).last_resort
    assert last_resort is not None
    with pytest.raises(NoInstanceError, match="only versions with 0 % left"):
        VersionSplit({"2": 0}).pick(without(last_resort.available(), [old], (old,)), {})


def test_outer_strategy_decides_between_the_zone_and_the_share() -> None:
    zones = {"1": "near", "2": "far"}
    instances = candidates((Instance("carts", one, "h:1", {"zone": zones[one]}, version=one) for one in zones), None)
    assert percents(VersionSplit({"2": 10}, ZoneFirst("near")), instances) == {"1": 90, "2": 10}
    assert percents(ZoneFirst("near", VersionSplit({"2": 10})), instances) == {"1": 100}


INVALID = [{"2": 101}, {"2": -1}, {"2": float("nan")}, {"2": "30"}, {"2": True}, {2: 10}, {"2": 60, "3": 50}, None]


@pytest.mark.parametrize("shares", INVALID, ids=repr)
def test_invalid_fixed_shares_are_rejected(shares: Any) -> None:
    with pytest.raises((TypeError, ValueError), match=r"^shares"):
        VersionSplit(shares)


def test_error_for_a_share_above_100_names_its_version() -> None:
    with pytest.raises(ValueError, match=r"^shares\['2'\]"):
        VersionSplit({"1": 0, "2": 100.5})


def test_shares_may_add_up_to_100_with_rounding_errors() -> None:
    # As floats, these add up to slightly more than 100.
    assert percents(VersionSplit({"2": 0.4, "3": 32.2, "4": 67.4}), fleet("1234")).keys() == {"2", "3", "4"}


def test_async_function_is_rejected() -> None:
    async def read() -> dict[str, float]:
        return {}

    with pytest.raises(TypeError, match="shares"):
        VersionSplit(read)  # type: ignore[arg-type]


@pytest.mark.parametrize("invalid", [*INVALID, KeyError("shares")], ids=repr)
def test_invalid_shares_keep_the_last_valid_ones_and_are_logged_once(
    invalid: Any, caplog: pytest.LogCaptureFixture
) -> None:
    def read() -> Any:
        if isinstance(shares, Exception):
            raise shares.with_traceback(None)
        return shares

    split, instances = VersionSplit(read), fleet("12")
    for shares, versions in ((invalid, {"1", "2"}), ({"2": 100}, {"2"}), (invalid, {"2"})):  # noqa: B007
        assert {split.pick(instances, {}).version for _ in range(10)} == versions
    assert [message.partition("; using ")[2] for message in caplog.messages] == ["{}", "{'2': 100}"]


def test_error_of_a_signal_handler_reaches_the_caller() -> None:
    def interrupt(number: int, frame: object) -> None:
        raise TimeoutError

    def read() -> dict[str, float]:
        signal.raise_signal(signal.SIGINT)
        return {}

    previous = signal.signal(signal.SIGINT, interrupt)
    try:
        with pytest.raises(TimeoutError):
            VersionSplit(read).pick(fleet("12"), {})
    finally:
        signal.signal(signal.SIGINT, previous)


def test_misspelt_version_warns_once(caplog: pytest.LogCaptureFixture) -> None:
    split = VersionSplit({"v2": 10})
    split.pick(fleet("11"), {})
    assert not caplog.records, "a share may be set before its version starts"
    for versions in ("12", "122"):
        split.pick(fleet(versions), {})
    assert caplog.messages == [
        "service carts: VersionSplit has a share for 'v2', but no such instance is available; "
        "'1' and '2' share the rest"
    ]


def test_retry_that_has_tried_the_named_version_does_not_warn(caplog: pytest.LogCaptureFixture) -> None:
    instances = fleet("123")
    VersionSplit({"3": 10}).pick(without(instances, instances[2:], instances[2:]), {})
    assert not caplog.records


@pytest.mark.parametrize("inner", [lambda: None, WeightedRandom, lambda: ZoneFirst("a", WeightedRandom())])
def test_pick_without_a_key_does_not_scan_1000_instances(inner: Callable[[], Strategy | None]) -> None:
    reads = 0

    class Counted(Instance):
        def __getattribute__(self, name: str) -> object:
            nonlocal reads
            reads += 1
            return super().__getattribute__(name)

    instances = candidates((Counted("s", f"{n:04}", "h:1", {"zone": "a"}, version=str(n % 8)) for n in range(1000)), 0)
    split = VersionSplit(lambda: dict.fromkeys("1234567", 12.5), inner())
    assert len({split.pick(instances, {}).version for _ in range(100)}) == 8
    reads = 0
    for _ in range(100):
        split.pick(instances, {})
    assert reads <= 12 * 100


def test_splits_with_equal_arguments_share_a_view() -> None:
    def read() -> dict[str, float]:
        return {}

    def create() -> list[VersionSplit]:
        fixed = [VersionSplit({"2": 10}), VersionSplit({"2": 20}), VersionSplit({"2": 10}, RoundRobin())]
        return [*fixed, VersionSplit(read), VersionSplit(dict)]

    first, second = create(), create()
    assert list(map(strategy_key, first)) == list(map(strategy_key, second))
    assert len(set(map(strategy_key, first))) == len(first)
