"""Who asks, and whether they may: what stands between a client's call and the node once authentication is enabled.

While it is disabled none of this runs: the services look at ``NodeService.is_restricted`` only.

A user is known by a token, or by the name in a verified client certificate. The :class:`Caller` then goes with the
call, in a context variable that tasks inherit, to whatever the call proposes; see ``NodeService`` for that.

A member that lags may not have seen a login or a grant yet. So it refuses nobody before it has caught up with the
leader once. And it may not have seen that a right was taken back: reads are judged again if users or roles have changed
by the time of the answer, writes when they are applied, and long calls whenever something changes.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping
from contextvars import ContextVar
from functools import partial
from typing import Protocol

from kvserver import errors, limits
from kvserver.auth.policies import DENIED, FOR_USERS, POLICIES, Policy
from kvserver.auth.store import Identity
from kvserver.auth.tokens import Token, digest_of
from kvserver.errors import Code, KvError
from kvserver.mvcc.requests import Answer
from kvserver.mvcc.txn import Txn
from kvserver.node.core import log_records
from kvserver.node.core.engine import Engine
from kvserver.node.core.transport import Done, Result


class Caller:
    """A user who makes calls, as known at one auth revision.

    Attributes:
        user: the name.
        password: the hash of the password by which the user was known; None for a user known by certificate.
        is_signed: whether the user has a signed token, which ends with the auth revision.
        who: the user for the checks.
        prefix: what stands before the kind of the user's proposals.
        token: the simple token, to note that it is used.
        until: until when the user need not be looked for again.
    """

    __slots__ = ("is_signed", "password", "prefix", "token", "until", "user", "who")

    def __init__(
        self,
        who: Identity,
        password: str | None,
        *,
        is_signed: bool = False,
        token: Token | None = None,
        until: float = 0.0,
    ) -> None:
        self.user = who.user
        self.password = password
        self.is_signed = is_signed
        self.who = who
        self.prefix = log_records.encode_name(*who)
        self.token = token
        self.until = until


asking: ContextVar[Caller | None] = ContextVar("asking", default=None)
"""The user for whom the present task or callback works; None: nobody."""


class EnabledMeanwhileError(KvError):
    """Nobody's call was under way when authentication was enabled; the client has to make it again, with a user."""

    code = Code.UNAVAILABLE
    message = "kvserver: authentication was enabled meanwhile, call again"


class CallHead(Protocol):
    """What comes before a request: the head of a gRPC request, or the gateway's."""

    @property
    def path(self) -> bytes:
        """The RPC."""

    @property
    def metadata(self) -> Mapping[bytes, bytes]:
        """Its metadata."""


class SignedTokens(Protocol):
    """Tokens that say themselves who their user is."""

    def read(self, token: bytes) -> tuple[Identity, float] | None:
        """Return the user with the auth revision at which the token was made, and for how many seconds it counts.

        None if it does not count.
        """

    def sign(self, user: str, revision: int) -> str:
        """Make a token."""


class LongCall(Protocol):
    """An open call that has to end when its caller loses the right to it."""

    @property
    def is_open(self) -> bool:
        """Whether it goes on."""

    def judge(self) -> None:
        """End the call, or what is not permitted any more of it."""


class Users:
    """Judges calls by the users and roles of the cluster.

    Args:
        engine: the member.
        signed: what tokens are if they are not simple ones.
    """

    def __init__(self, engine: Engine, signed: SignedTokens | None = None) -> None:
        self._engine = engine
        self._machine = engine.machine
        self._auth = engine.machine.auth
        self.signed = signed
        self._callers: dict[bytes, Caller] = {}
        """By token, as it was sent."""
        self._latest: tuple[Mapping[bytes, bytes] | None, Caller | None] = None, None
        """The metadata of the latest call, and whose it is: one that has many calls under way sends the same."""
        self._long_calls: list[LongCall] = []
        self._looked_through = 0

    @property
    def enabled(self) -> bool:
        """Whether users need permissions."""
        return self._auth.enabled

    # -- who ------------------------------------------------------------------------------------------------------

    def recall(self, metadata: Mapping[bytes, bytes]) -> Caller | None:
        """Return who calls if that was found out lately. Hot: once a user's request."""
        latest, caller = self._latest
        if metadata is not latest:
            token = metadata.get(b"token") or metadata.get(b"authorization")
            caller = None if token is None else self._callers.get(token)
            self._latest = metadata, caller
        now = self._machine.now
        if caller is None or caller.who.revision != self._auth.revision or now >= caller.until:
            return None
        if caller.token is not None:
            caller.token.used_at = now
        return caller

    def identify(self, metadata: Mapping[bytes, bytes], certificate_name: str) -> Caller | None:
        """Return who calls; None for nobody.

        Args:
            metadata: of the call.
            certificate_name: the common name of the client's verified certificate; empty without one.

        Raises:
            InvalidAuthTokenError: the token is nobody's, or not any more.
            AuthOldRevisionError: users or roles have changed since the signed token was made.
        """
        token = metadata.get(b"token")
        if token is None:
            token = metadata.get(b"authorization")
        if token is not None:
            caller = self._caller_of(token.removeprefix(b"Bearer "))
            if len(self._callers) >= limits.CALLERS_KNOWN_MAX:
                self._callers.clear()
            self._callers[token] = caller
            self._latest = None, None
            return caller
        if certificate_name and b"grpcgateway-accept" not in metadata:
            # A proxy that speaks for HTTP clients has a certificate, but those clients are not its owner.
            return Caller(Identity(certificate_name, self._auth.revision), None)
        return None

    def _caller_of(self, token: bytes) -> Caller:
        auth, now = self._auth, self._machine.now
        if self.signed is None:
            login = auth.tokens.use(digest_of(token), now)
            user = None if login is None else auth.find_user(login.user)
            if login is None or user is None:
                raise errors.InvalidAuthTokenError
            who = Identity(login.user, auth.revision)
            return Caller(who, user.password, token=login, until=login.told_at + auth.tokens.telling_seconds)
        read = self.signed.read(token)
        if read is None:
            raise errors.InvalidAuthTokenError
        who, seconds = read
        if who.revision != auth.revision:
            raise errors.AuthOldRevisionError
        user = auth.find_user(who.user)
        if user is None:
            raise errors.InvalidAuthTokenError
        return Caller(who, user.password, is_signed=True, until=now + seconds)

    def is_known(self, caller: Caller) -> bool:
        """Return whether that by which a user was known before still counts."""
        if caller.password is None:
            return True
        user = self._auth.find_user(caller.user)
        return user is not None and user.password == caller.password

    # -- whether they may -----------------------------------------------------------------------------------------

    def check(self, path: bytes, caller: Caller | None, request: object) -> None:
        """Check that somebody may make a request at this moment.

        Raises:
            KvError: what the caller is told.
        """
        POLICIES.get(path, DENIED).check(self._machine.checks, self._who_now(caller), request)

    def _who_now(self, caller: Caller | None) -> Identity | None:
        """Return somebody for checks at this moment.

        Raises:
            InvalidAuthTokenError: that by which the user was known counts no longer.
        """
        if caller is None or caller.who.revision == self._auth.revision:
            return None if caller is None else caller.who
        if not self.is_known(caller):
            raise errors.InvalidAuthTokenError
        return Identity(caller.user, self._auth.revision)

    def judged_slices(
        self, caller: Caller | None, txn: Txn, steps: Generator[None, None, Answer]
    ) -> Generator[None, None, Answer]:
        """Read with a long txn, a slice a step, if the caller may; and still may at the end."""
        revision = yield from self._check_slices(caller, txn)
        answer = yield from steps
        if self._auth.revision != revision:
            yield from self._check_slices(caller, txn)
        return answer

    def _check_slices(self, caller: Caller | None, txn: Txn) -> Generator[None, None, int]:
        """Check a long txn a slice a step, from the start when users or roles change; return their revision."""
        while True:
            revision = self._auth.revision
            for _ in self._machine.checks.txn_slices(self._who_now(caller), txn):
                yield
                if self._auth.revision != revision:
                    break
            else:
                return revision

    def admitted(self, head: CallHead, request: object, done: Done) -> tuple[Caller, Done] | None:
        """Return who calls, and the completion that :meth:`judged` returns, if the caller may make the request.

        None says nothing: :meth:`admit` looks closer than at what was found out lately. Hot: once a user's request.
        """
        caller = self.recall(head.metadata)
        policy = POLICIES.get(head.path, DENIED)
        if caller is None or policy.after_catching_up or policy.is_anonymous:
            return None
        if policy is FOR_USERS:
            return caller, done
        try:
            policy.check(self._machine.checks, caller.who, request)
        except KvError:
            return None
        return caller, self.judged(head, caller, request, done)

    def admit(
        self,
        head: CallHead,
        certificate_name: str,
        request: object,
        proceed: Callable[[Caller | None], None],
        refuse: Callable[[KvError], None],
    ) -> None:
        """Call ``proceed`` with the user if the caller may make a request, else ``refuse``; now or later."""
        policy = POLICIES.get(head.path, DENIED)
        if self._engine.reads_are_local or not policy.after_catching_up:
            refusal = self._attempt(policy, head, certificate_name, request, proceed)
            if refusal is None:
                return
            if self._engine.reads_are_local:
                refuse(refusal)
                return

        def caught_up(error: KvError | None) -> None:
            # A member that cannot catch up does not know whether its refusal still holds.
            last = error or self._attempt(policy, head, certificate_name, request, proceed)
            if last is not None:
                refuse(last)

        self._engine.read(caught_up)

    def _attempt(
        self,
        policy: Policy,
        head: CallHead,
        certificate_name: str,
        request: object,
        proceed: Callable[[Caller | None], None],
    ) -> KvError | None:
        """Call ``proceed`` if the caller may make a request by all that is known here; else return the refusal."""
        try:
            caller = None if policy.is_anonymous else self.identify(head.metadata, certificate_name)
            policy.check(self._machine.checks, None if caller is None else caller.who, request)
        except KvError as refusal:
            return refusal
        context = asking.set(caller)
        try:
            proceed(caller)
        finally:
            asking.reset(context)
        return None

    def judged(self, head: CallHead, caller: Caller | None, request: object, done: Done) -> Done:
        """Return the completion for a request that was admitted.

        What an answer reveals, its reader must still be allowed to see when it leaves.
        """
        if POLICIES.get(head.path, DENIED).reveals(request):
            return partial(self._judge, self._auth.revision, head.path, caller, request, done)
        return done

    def _judge(
        self, revision: int, path: bytes, caller: Caller | None, request: object, done: Done, result: Result
    ) -> None:
        if self._auth.revision != revision:
            try:
                self.check(path, caller, request)
            except KvError as refusal:
                result = refusal
        done(result)

    # -- long calls -----------------------------------------------------------------------------------------------

    def keep(self, call: LongCall) -> None:
        """Judge a call again whenever users or roles change, as long as it is open."""
        if len(self._long_calls) > 2 * self._looked_through + 16:
            self._long_calls = [known for known in self._long_calls if known.is_open]
            self._looked_through = len(self._long_calls)
        self._long_calls.append(call)

    def judge_all(self) -> None:
        """Judge all long calls: users or roles have changed."""
        calls, self._long_calls = self._long_calls, []
        for call in calls:
            if call.is_open:
                call.judge()
        self._long_calls += [call for call in calls if call.is_open]
