"""Spans and measurements of sends, handler attempts and lock waits, by OpenTelemetry's messaging conventions.

A ``send`` span puts its context into the headers, and each attempt's ``process`` span is its child, so a request, the
work that it causes and all retries form one trace. If the headers already have a trace context, that context is kept,
and the ``send`` span links to it. But if a handler forwards the headers of its own message, their context is replaced.

Without a provider (:mod:`recipes._runtime.instruments`) nothing is imported and no header is added. Propagators,
samplers and span processors are the application's code: their errors are logged, and never fail an operation.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager
from functools import lru_cache
from time import perf_counter
from typing import TYPE_CHECKING, Any, Protocol, Self, TypeVar

from recipes._core.metadata import encode_metadata
from recipes._runtime.callables import comes_from_signal
from recipes._runtime.instruments import Instruments, instruments, recorder_of, tracer
from recipes._runtime.loggers import get_logger

if TYPE_CHECKING:
    from opentelemetry.context import Context
    from opentelemetry.trace import Link, Span, Tracer

_HANDLED = "recipes.handled_span_id"
"""The context key for the span that sent the message which is being handled."""

logger = get_logger(__name__)

T = TypeVar("T")

Attributes = dict[str, str | int]

_reported: set[type[Exception]] = set()

LIST_MEMBERS_MAX = {"baggage": 180, "tracestate": 32}
"""The maximum number of members of the W3C headers that all tools append to. A receiver may discard a longer list."""

LIST_BYTES_MAX = 8192
"""The maximum size of ``baggage`` or ``tracestate``. A receiver may discard a larger header as a whole."""


class HasHeaders(Protocol):
    """A queue item or a message."""

    @property
    def headers(self) -> Mapping[str, str]: ...


class Sending:
    """A context manager for the span around an enqueue or a publish.

    Attributes:
        headers: Once entered, the caller's headers plus the span's context.
        id: The id to record, once it is known.
    """

    __slots__ = ("_count", "_destination", "_span", "headers", "id")

    _is_publish = False

    def __init__(self, destination: str, headers: Mapping[str, str] | None, count: int = 1) -> None:
        self._destination = destination
        self._count = count
        self._span: Span | None = None
        self.headers = headers
        self.id = ""

    def __enter__(self) -> Self:
        if (active := tracer()) is not None:
            from opentelemetry import trace

            attributes = _messaging("send", self._destination)
            if self._count > 1:
                attributes["messaging.batch.message_count"] = self._count
            # Headers that are not a mapping are ignored here, because the enqueue or the publish rejects them itself.
            headers = self.headers if isinstance(self.headers, Mapping) else {}
            own = _own_span(headers)
            if own is not None and _is_forwarded(own):
                superseded = _carrier(own).keys() - {"baggage"}
                self.headers = {name: value for name, value in headers.items() if name not in superseded}
                own = None
            links = [] if own is None else [trace.Link(own.get_span_context())]
            name = f"send {self._destination}"
            self._span = _start(active, name, kind=trace.SpanKind.PRODUCER, attributes=attributes, links=links)
            self.headers = _with_context(self.headers, _carrier(own or self._span), has_context=own is not None)
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None and self._is_publish:
            _count_failed_publish(error)
        if self._span is not None:
            if self.id and self._count == 1:
                self._span.set_attribute("messaging.message.id", self.id)
            _end(self._span, error)


class Publishing(Sending):
    """The span around a publish. It also counts the publish if it fails."""

    __slots__ = ()

    _is_publish = True


def _count_failed_publish(error: BaseException) -> None:
    # Count only instances of `Exception`, so that a cancellation is not counted as a failure.
    if isinstance(error, Exception) and (metrics := instruments()) is not None:
        metrics.failed_publishes.add(1)


def _with_context(
    headers: Mapping[str, str] | None, carrier: dict[str, str], *, has_context: bool
) -> Mapping[str, str] | None:
    """Add as much of the trace context as fits. Tracing must not make a valid call fail, or change its error."""
    for added in (carrier, {name: value for name, value in carrier.items() if name != "baggage"}):
        try:
            own = {} if headers is None else {**headers}
            encode_metadata(own, in_id=True)
            merged = own | additions(own, added, has_context=has_context)
            encode_metadata(merged, in_id=True)
        except (TypeError, ValueError):
            continue
        return merged or headers
    return headers


class AttemptTrace:
    """One attempt at a job, a message or a cron run: its log fields, its span and its duration.

    It lasts from the first :meth:`begin` to the matching end, since a handler may enter its job again.

    Args:
        fields: The ``extra`` of its log records: ``attempt``, and ``queue`` with ``job_id``, or ``topic`` with
            ``group`` and ``message_id``, or ``cron_job``. Without any, nothing is recorded.
        message: The source of the parent span's context.
        metric_topic: Replaces the topic in the labels of metrics, where a handler has an unbounded number of topics.
    """

    __slots__ = (
        "_began",
        "_context",
        "_depth",
        "_error",
        "_message",
        "_metric_topic",
        "_record_success",
        "_span",
        "_task",
        "_tokens",
        "fields",
    )

    def __init__(self, fields: dict[str, Any], message: HasHeaders | None = None, *, metric_topic: str = "") -> None:
        self.fields = fields
        self._metric_topic = metric_topic
        self._message = message
        self._depth = 0
        self._error: BaseException | str | None = None
        self._record_success: Callable[[float], object] | None = None
        self._span: Span | None = None

    def begin(self, *, has_span: bool = True) -> Self:
        """Start the span and make it current in this task. Leaving ``with trace:`` calls :meth:`end`.

        Args:
            has_span: False to record only the duration, which is possible on any thread.
        """
        self._depth += 1
        if self._depth == 1 and self.fields:
            self._began = perf_counter()
            if has_span and (active := tracer()) is not None:
                self._start_span(active)
        return self

    def _start_span(self, active: Tracer) -> None:
        from opentelemetry import context, trace

        fields = self.fields
        attributes = self._labels()
        attributes["recipes.attempt"] = fields["attempt"]
        links = _ambient()
        # Start from an empty context. With the worker's own span as the parent, all jobs would end up in one trace.
        parent = context.Context()
        if self._message is None:
            name = f"cron {fields['cron_job']}"
            kind = trace.SpanKind.INTERNAL
        else:
            name = f"process {attributes['messaging.destination.name']}"
            kind = trace.SpanKind.CONSUMER
            parent = self._describe_source(self._message, attributes, links)
        self._span = _start(active, name, context=parent, kind=kind, attributes=attributes, links=links)
        self._context: Context = trace.set_span_in_context(self._span, _handling(parent, parent))
        self._task = asyncio.current_task()
        self._tokens = [context.attach(self._context)]

    def _describe_source(self, message: HasHeaders, attributes: Attributes, links: list[Link]) -> Context:
        """Add what the span says about its message, and return its parent."""
        attributes["messaging.message.id"] = self.fields.get("job_id") or self.fields["message_id"]
        return _extract(message.headers)

    def _labels(self) -> Attributes:
        fields = self.fields
        if "queue" in fields:
            return _messaging("process", destination_of(fields["queue"]))
        if "topic" in fields:
            return _group_labels(fields["topic"], fields["group"])
        return {"recipes.cron.job": fields["cron_job"]}

    def failed(self, error: BaseException | str | None) -> Self:
        """Record why the attempt failed, if it did: an exception, or how the handler settled it.

        The first ``Exception`` wins: a cancellation may turn out to be a lost session, and a nack follows its cause.
        """
        # Ignore an error that is reported outside an attempt, when `_depth` is 0. Only the `end` of an attempt drops
        # the stored error, so the error would stay stored and keep the handler's frames alive.
        if error is None or not self._depth:
            return self
        if self._error is None or _rank(error) > _rank(self._error):
            self._error = error
        return self

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.failed(error).end()

    def end(self) -> None:
        """End what :meth:`begin` began."""
        self._depth -= 1
        if self._depth or not self.fields:
            return
        cause = self._error
        self._error = None
        if (metrics := instruments()) is not None:
            fields = self.fields
            # Use a cached recorder for the most common case: a successful first attempt at a topic's message.
            if cause is None and fields["attempt"] == 1 and "topic" in fields:
                topic = self._metric_topic or fields["topic"]
                _success_recorder(metrics, topic, fields["group"])(perf_counter() - self._began)
            else:
                self._record(metrics, cause)
        if self._span is not None:
            from opentelemetry import context

            span = self._span
            task = self._task
            self._span = None
            self._task = None
            # Only the task that attached the context can detach it. A blocking caller begins and ends the attempt in
            # different tasks.
            if task is not None and asyncio.current_task(task.get_loop()) is task:
                context.detach(self._tokens[0])
            _end(span, cause)

    def _record(self, metrics: Instruments, cause: BaseException | str | None) -> None:
        labels = self._labels()
        if self._metric_topic:
            labels["messaging.destination.name"] = self._metric_topic
        if self.fields["attempt"] > 1:
            metrics.handler_retries.add(1, labels)
        duration = metrics.cron_duration if self._message is None else metrics.process_duration
        duration.record(perf_counter() - self._began, _with_error(labels, cause))

    def pass_to(self, message: HasHeaders, message_id: str) -> bool:
        """Record a first attempt's success, and reuse this object for the first attempt at the group's next message.

        This is much cheaper than creating a new object. Only a series of deliveries calls this method, because all
        attempts of a series are first attempts of one group. Return False and do nothing if there is more to record
        than a duration.
        """
        if self._record_success is None:
            if self._span is not None or (metrics := instruments()) is None:
                return False
            self._record_success = _success_recorder(metrics, self.fields["topic"], self.fields["group"])
        began = self._began
        self._began = perf_counter()
        self._record_success(self._began - began)
        self._message = message
        self.fields["message_id"] = message_id
        return True

    def enter_thread(self) -> None:
        """Make the span current on the thread whose ``with job:`` has just begun it."""
        if self._span is not None and self._depth == 1:
            from opentelemetry import context

            self._tokens.append(context.attach(self._context))

    def leave_thread(self) -> None:
        """Undo :meth:`enter_thread`."""
        if self._span is None:
            return
        has_entered_thread = self._depth == 1 and len(self._tokens) > 1
        if has_entered_thread:
            from opentelemetry import context

            context.detach(self._tokens.pop())


class BatchTrace(AttemptTrace):
    """One attempt at a batch. Its messages belong to different traces, so its span is a root that links to each."""

    __slots__ = ("_messages",)

    def __init__(self, fields: dict[str, Any], messages: Sequence[HasHeaders]) -> None:
        super().__init__(fields, messages[0])
        self._messages = messages

    def _describe_source(self, message: HasHeaders, attributes: Attributes, links: list[Link]) -> Context:
        from opentelemetry import context, trace

        attributes["messaging.batch.message_count"] = len(self._messages)
        senders = (_own_span(one.headers) for one in self._messages)
        links += [trace.Link(sender.get_span_context()) for sender in senders if sender is not None]
        return context.Context()

    def end(self) -> None:
        """End the span, and record the batch's size."""
        if (metrics := instruments()) is not None:
            metrics.batch_size.record(len(self._messages), self._labels())
        super().end()


class LockWait:
    """A context manager that measures the wait for a lock. The name goes into the span, but not into the metric."""

    __slots__ = ("_began", "_kind", "_span")

    def __init__(self, kind: str, name: str) -> None:
        self._kind = kind
        self._began = perf_counter()
        self._span: Span | None = None
        if (active := tracer()) is not None:
            attributes = {"recipes.lock.kind": kind, "recipes.lock.name": name}
            self._span = _start(active, f"acquire {kind}", attributes=attributes)

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if (metrics := instruments()) is not None:
            metrics.lock_wait.record(
                perf_counter() - self._began, _with_error({"recipes.lock.kind": self._kind}, error)
            )
        if self._span is not None:
            _end(self._span, error)


@contextmanager
def continuing(name: str, message: HasHeaders) -> Iterator[None]:
    """Run the body in a span of the message's trace, linked to the caller's span."""
    if (active := tracer()) is None:
        yield
        return
    from opentelemetry import context, trace

    parent = _extract(message.headers)
    span = _start(active, name, context=parent, links=_ambient())
    cause = None
    token = context.attach(_handling(parent, context.get_current()))
    try:
        with trace.use_span(span, record_exception=False, set_status_on_exception=False):
            yield
    except BaseException as error:
        cause = error
        raise
    finally:
        context.detach(token)
        _end(span, cause)


@contextmanager
def _contained() -> Iterator[None]:
    """Log an error of the application's tracing setup instead of raising it. Only the first of a type is a warning."""
    try:
        yield
    except Exception as error:
        if comes_from_signal(error):
            raise
        level = logging.DEBUG if type(error) in _reported else logging.WARNING
        _reported.add(type(error))
        logger.log(level, "tracing failed; the operation continues without it", exc_info=True)


def _start(active: Tracer, name: str, **options: Any) -> Span:
    from opentelemetry.trace import INVALID_SPAN

    with _contained():
        return active.start_span(name, **options)
    return INVALID_SPAN


def _carrier(span: Span | None) -> dict[str, str]:
    """Return the headers for the current baggage and a span, by default the current one."""
    carrier: dict[str, str] = {}
    with _contained():
        # The import is inside `_contained`, because it raises if OTEL_PROPAGATORS names a propagator that is not
        # installed.
        from opentelemetry import propagate, trace

        propagate.inject(carrier, None if span is None else trace.set_span_in_context(span))
    return carrier


def _extract(headers: Mapping[str, str]) -> Context:
    from opentelemetry.context import Context

    with _contained():
        from opentelemetry import propagate

        return propagate.extract(_by_lowercase_name(headers), Context())
    return Context()


def _own_span(headers: Mapping[str, str]) -> Span | None:
    """Return the span whose context the caller has put into the headers, if there is a valid one."""
    from opentelemetry import trace

    others = _by_lowercase_name(headers)
    # Leave out the baggage header, because parsing it would log warnings about entries that other tools have added.
    others.pop("baggage", None)
    if not others:
        return None
    span = trace.get_current_span(_extract(others))
    return span if span.get_span_context().is_valid else None


def _handling(message: Context, base: Context) -> Context:
    """Return ``base``, extended by a note that the message with this context is being handled."""
    from opentelemetry import context, trace

    return context.set_value(_HANDLED, trace.get_current_span(message).get_span_context().span_id, base)


def _is_forwarded(span: Span) -> bool:
    """Return whether a handler passes on its own message's context, of which the current span is a descendant."""
    from opentelemetry import context

    return context.get_value(_HANDLED) == span.get_span_context().span_id


def _ambient() -> list[Link]:
    from opentelemetry import trace

    current = trace.get_current_span().get_span_context()
    return [trace.Link(current)] if current.is_valid else []


def inject_context(headers: MutableMapping[str, str]) -> None:
    """Add the current trace context and baggage to the headers of a call. What they have already is kept."""
    if tracer() is not None:
        own = _own_span(headers)
        headers.update(additions(headers, _carrier(own), has_context=own is not None))


def in_current_trace(function: Callable[[], T]) -> Callable[[], T]:
    """Return a function for another thread that runs ``function`` with the caller's span and baggage."""
    if tracer() is None:
        return function
    from opentelemetry import context

    current = context.get_current()

    def traced() -> T:
        token = context.attach(current)
        try:
            return function()
        finally:
            context.detach(token)

    return traced


def destination_of(queue: str) -> str:
    """Return the name under which a queue is reported. A worker's inbox counts as its pool.

    >>> destination_of("thumbnails@host-17"), destination_of("mail")
    ('thumbnails', 'mail')
    """
    return queue.partition("@")[0] or queue


def _messaging(operation: str, destination: str) -> Attributes:
    return {
        "messaging.system": "kvserver",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": destination,
    }


def _group_labels(topic: str, group: str) -> Attributes:
    return {**_messaging("process", topic), "messaging.consumer.group.name": group}


@lru_cache(maxsize=1024)
def _success_recorder(metrics: Instruments, topic: str, group: str) -> Callable[[float], object]:
    """Return the function that records the duration of a group's successful attempt."""
    return recorder_of(metrics.process_duration, _group_labels(topic, group))


def _rank(error: BaseException | str) -> int:
    return 2 if isinstance(error, Exception) else isinstance(error, str)


def _with_error(attributes: Attributes, error: BaseException | str | None) -> Attributes:
    if error is None:
        return attributes
    return {**attributes, "error.type": error if isinstance(error, str) else type(error).__qualname__}


def _end(span: Span, error: BaseException | str | None) -> None:
    """End a span. A cancellation is recorded in ``error.type``, but is not a failure."""
    from opentelemetry.trace import StatusCode

    span.set_attributes(_with_error({}, error))
    if isinstance(error, Exception | str):
        span.set_status(StatusCode.ERROR)
    if isinstance(error, Exception):
        try:
            span.record_exception(error)
        except Exception as failure:
            # Recording fails if the exception's `__str__` raises.
            logger.debug("could not record a %s in its span: %r", type(error).__name__, failure)
    with _contained():
        span.end()


def _by_lowercase_name(headers: Mapping[str, Any]) -> dict[str, str]:
    """Return headers as propagators expect them. Repeated headers are joined, as in HTTP.

    >>> _by_lowercase_name({"Baggage": "a=1", "baggage": b"b=2"})
    {'baggage': 'a=1,b=2'}
    """
    found: dict[str, str] = {}
    for name, value in headers.items():
        text = value.decode("latin-1") if isinstance(value, bytes) else str(value)
        key = (name.decode("latin-1") if isinstance(name, bytes) else str(name)).lower()
        found[key] = f"{found[key]},{text}" if key in found else text
    return found


def additions(headers: Mapping[str, Any], carrier: Mapping[str, str], *, has_context: bool) -> dict[str, str]:
    """Return the headers to set, in the caller's spelling, so that ``carrier`` is added to ``headers``.

    Args:
        headers: The caller's headers. Their values and list members win.
        carrier: What the propagators injected.
        has_context: Whether ``headers`` have a valid trace context. An invalid ``traceparent`` is replaced.

    >>> additions({"Baggage": "a=1;p"}, {"baggage": "a=2,b=3", "traceparent": "new"}, has_context=False)
    {'Baggage': 'a=1;p,b=3', 'traceparent': 'new'}
    """
    own = _by_lowercase_name(headers)
    spelling = {name.lower(): name for name in headers}
    added = {}
    for name, value in carrier.items():
        key = name.lower()
        replaces_invalid = key == "traceparent" and not has_context
        if key in own and key in LIST_MEMBERS_MAX:
            added[spelling.get(key, name)] = _extended(own[key], value, LIST_MEMBERS_MAX[key])
        elif key not in own or replaces_invalid:
            added[spelling.get(key, name)] = value
    return added


def _extended(own: str, other: str, members_max: int) -> str:
    """Append the members of ``other`` whose keys are new, as far as they fit."""
    members = [member for member in own.split(",") if member.strip()]
    keys = set(map(_key, members))
    for member in other.split(","):
        fits = len(members) < members_max and len(",".join([*members, member])) <= LIST_BYTES_MAX
        if fits and _key(member) not in keys:
            members.append(member)
    return ",".join(members)


def _key(member: str) -> str:
    return member.partition("=")[0].strip()
