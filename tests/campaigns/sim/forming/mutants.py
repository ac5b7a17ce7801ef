"""The product's machines with one rule broken each: the simulation has to find every one, and for the right reason."""

from __future__ import annotations

import inspect
import sys
import textwrap
from collections.abc import Iterable
from typing import Any, NamedTuple
from unittest import mock

from kvserver.cluster.autopilot.policy import FailureDetector, HealingPolicy
from kvserver.cluster.bootstrap.formation import Formation
from kvserver.raft.core import Raft
from tests.campaigns.sim.forming.checker import RuleBrokenError
from tests.campaigns.sim.forming.simulation import Simulation


class Bug(NamedTuple):
    """A piece of a method's source, what stands there instead, and a seed that is known to find it."""

    name: str
    found_as: str
    method: Any
    right: str
    wrong: str
    seed: int

    def hunt(self, seeds: Iterable[int]) -> int | None:
        """Return the first seed that finds the bug."""
        source = textwrap.dedent(inspect.getsource(self.method))
        assert source.count(self.right) == 1, f"{self.method.__qualname__} has changed"
        names = dict(vars(sys.modules[self.method.__module__]))
        exec(source.replace(self.right, self.wrong), names)
        owner, name = self.method.__qualname__.split(".")
        with mock.patch.object(names[owner], name, names[name]):
            for seed in seeds:
                try:
                    Simulation(seed).run()
                except RuleBrokenError as error:
                    if self.found_as in str(error):
                        return seed
        return None


BUGS = (
    Bug(
        "does not look for a cluster first",
        "did not become whole",
        Formation.decide,
        "if started:",
        "if started and self._promise:",
        3,
    ),
    Bug(
        "founds alone when the others are silent",
        "a second cluster",
        Formation.decide,
        'return Wait(f"no response',
        'return Bootstrap(BootstrapProposal(self._machine.id, (self._machine,))) or (f"',
        84,
    ),
    Bug(
        "takes a count for agreement on the list",
        "different lists",
        Formation.decide,
        "if reason := self._disagreement(standings) or",
        "if not self._promise and (theirs := standings[0].promise) and self._machine in theirs.founders:\n"
        "        return Promise(theirs)\n    if reason :=",
        2958,
    ),
    Bug(
        "starts when a majority has promised",
        "without all promises",
        Formation._propose,
        "if one.promise != proposal]",
        "if one.promise != proposal][1:]",
        0,
    ),
    Bug(
        "forgets its promise in a restart",
        "was broken",
        Formation.__init__,
        "self._promise = promise",
        "self._promise = None",
        3466,
    ),
    Bug(
        "takes silence for 'not started'",
        "was broken",
        Formation._review,
        "if not _is_replaced(founder, answers)",
        "if False",
        160,
    ),
    Bug(
        "keeps a round in which a disk was wiped",
        "did not become whole",
        Formation._review,
        "None if present[proposer.id].promise == proposal else Promise(None)",
        "None",
        110,
    ),
    Bug(
        "knows founders by address, not by id",
        "an empty disk took the place",
        Formation._follow,
        "self._machine.id in _ids(proposal.founders)",
        "self._machine.peer_urls in [founder.peer_urls for founder in proposal.founders]",
        7,
    ),
    Bug(
        "does not dial advertised URLs", "cannot be reached", Formation.decide, " or self._unreachable(answers)", "", 4
    ),
    Bug(
        "founds after the token's day",
        "old token",
        Formation._ineligibility,
        "if blocker:",
        "if blocker is BootstrapBlocker.FORMER_MEMBER:",
        16,
    ),
    Bug(
        "founds after it was replaced",
        "a former member founded",
        Formation._ineligibility,
        "if blocker:",
        "if blocker is BootstrapBlocker.OLD_TOKEN:",
        280,
    ),
    Bug(
        "keeps the id of an image",
        "did not become whole",
        Formation.may_keep_id,
        "promise is not None and",
        "promise is None or",
        28,
    ),
    Bug(
        "keeps the promise of an image",
        "a clone runs",
        Formation.decide,
        "if self._has_moved(started) and",
        "if False and",
        812,
    ),
    Bug(
        "takes a new id after a move",
        "lost its id",
        Formation.may_keep_id,
        "machine.id in _ids(promise.founders)",
        "machine in promise.founders",
        18,
    ),
    Bug(
        "goes on with a rolled-back log",
        "runs on",
        Raft.check_acknowledged,
        "if self.log.last < known.log_index:",
        "if False:",
        29,
    ),
    Bug(
        "takes a lagging member for rolled back",
        "an intact member",
        Raft.acknowledged_by,
        "min(progress.match, log.commit)",
        "log.commit",
        1,
    ),
    Bug(
        "promotes before it removes",
        "more voters than wanted",
        HealingPolicy._replace,
        "removal(voter.member_id)",
        "promotion(spare.member_id)",
        7,
    ),
    Bug(
        "does not wait for the change before",
        "two changes at a time",
        HealingPolicy.proposed,
        "self._raft.last_index()",
        "0",
        3,
    ),
    Bug(
        "admits nobody while a voter is down",
        "did not become whole",
        HealingPolicy.admit,
        "if not self._may_decide:",
        "if not self._may_decide or self._silent(self._voters):",
        31,
    ),
    Bug(
        "removes silent voters like spares",
        "without a replacement",
        HealingPolicy._forget,
        "in self._spares:",
        "in self._spares + self._voters:",
        1,
    ),
    Bug(
        "does not wait for a spare to stay well",
        "without a replacement",
        HealingPolicy._is_healthy,
        ">= self._times.healthy_seconds",
        "or self.detector.is_present(member.member_id)",
        23,
    ),
    Bug(
        "admits the namesake of a living member",
        "name of a living member",
        HealingPolicy.admit,
        "self._check_is_gone(rival, applicant)",
        "pass",
        9,
    ),
    Bug(
        "does not wait for --replace-after",
        "too early",
        HealingPolicy._replace,
        "self._is_overdue(voter)",
        "self._times.replace_after_seconds",
        9,
    ),
    Bug("takes --replace-after=0 for at once", "switched off", HealingPolicy._is_overdue, "0 < ", "", 29),
    Bug(
        "contact does not start the time anew",
        "too early",
        HealingPolicy._is_overdue,
        "self.detector.silent_seconds(member.member_id)",
        "self._now",
        9,
    ),
    Bug(
        "loading a snapshot is no contact",
        "loads a snapshot",
        FailureDetector.observe,
        " or progress.state is ProgressState.SNAPSHOT",
        "",
        941,
    ),
    Bug(
        "replaces without a limit",
        "too many replacements",
        HealingPolicy._replace,
        " and self._may_replace_more()",
        "",
        3197,
    ),
    Bug(
        "promotes machines beyond the size",
        "more voters than wanted",
        HealingPolicy._promote,
        "count < wanted_size(self._membership) and ",
        "",
        3,
    ),
    Bug("grows to an even number", "no spare to follow", HealingPolicy._promote, " and len(ready) >= 2", "", 151),
    Bug(
        "shrinks whoever is there",
        "majority was given away",
        HealingPolicy._shrink,
        "if not self._can_remove(leaving):",
        "if not (leaving := next(one for one in ordered if one.member_id != self._raft.id)):",
        201,
    ),
    Bug(
        "shrinks without a roll call",
        "have not answered since",
        HealingPolicy.decide,
        "if not self._relies_on_others(decision):",
        "if True:",
        4201,
    ),
)
