"""The handlers of a service share one lease, and one handler's trouble costs no other its claims."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import pytest_asyncio

from recipes import Client, Election, Job, Leadership, Lock, Put, Service, SessionLostError, SessionState, sync
from recipes._core.handlers.dispatcher import Dispatcher
from recipes._core.handlers.host import Host
from recipes._core.leases.session_source import SharedSession
from recipes.jobs.cron.keys import CRON_WORKERS
from recipes.service.supervisor import LoopSupervisor
from recipes.service.worker_record import WorkerRecord
from recipes.testing import FaultProxy
from tests.recipes.leases import revoke_unannounced
from tests.recipes.unreliable import lose_response
from tests.support.etcd import OLD, GenuineEtcd, Release, newest
from tests.support.processes import NodeProcess
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

TTL = 600


@pytest.fixture
def make(kv, endpoint, namespace, monkeypatch):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    return lambda at=endpoint: Service("shop", endpoints=at, namespace=namespace, ttl=TTL, drain=0)


class Holder:
    """A task whose jobs run until they are told to finish."""

    def __init__(self, svc: Service, name: str, **options) -> None:
        self.started: asyncio.Queue[Job] = asyncio.Queue()
        self.finish = asyncio.Event()

        async def hold(job: Job) -> None:
            self.started.put_nowait(job)
            await self.finish.wait()

        self.task = svc.task(name=name, retry_delay=0, **options)(hold)

    async def start(self) -> Job:
        await self.task.enqueue()
        return await self.started.get()


def terms_of(svc: Service) -> asyncio.Queue[Leadership]:
    terms: asyncio.Queue[Leadership] = asyncio.Queue()

    @svc.leader("boss")
    async def lead(leadership: Leadership) -> None:
        terms.put_nowait(leadership)

    return terms


async def until_count(kv: Client, prefix: str, count: int) -> None:
    async def has_count() -> bool:
        return len(await kv.range(prefix, prefix=True)) == count

    await eventually(has_count)


async def until_claimed_again(kv: Client, job: Job) -> None:
    """Wait for a lost job's next claim. The job itself starts only when it can run alone, as after a crash."""

    async def is_claimed_again() -> bool:
        claim = await kv.get(job.key)
        return claim is not None and claim.create_revision > job.fencing_token

    await eventually(is_claimed_again)


async def is_held(kv: Client, held: Job | Leadership) -> bool:
    item = await kv.get(held.key)
    is_stored = item is not None and (item.create_revision, item.lease_id) == (
        held.fencing_token,
        held.session.lease_id,
    )
    return is_stored and not held.lost.is_set()


async def test_service_tasks_hooks_and_leaders_share_one_lease(make, kv: Client):
    svc = make()
    busy, terms = Holder(svc, "busy"), terms_of(svc)
    Holder(svc, "idle", on_dead_letter=lambda _: None)
    async with svc:
        job, leadership = await busy.start(), await terms.get()
        await until_count(kv, "queues/idle/waiting/", 1)
        await until_count(kv, "queues/on_dead_letter.idle/waiting/", 1)
        assert await kv.leases() == (job.session.lease_id,) == (leadership.session.lease_id,)


async def test_failed_start_revokes_the_lease_that_it_requested_early(make, kv: Client):
    before = set(await kv.leases())
    svc = make()
    terms_of(svc)

    async def has_new_lease() -> bool:
        return bool(set(await kv.leases()) - before)

    async def has_no_new_lease() -> bool:
        return not await has_new_lease()

    @asynccontextmanager
    async def database() -> AsyncIterator[None]:
        await eventually(has_new_lease)
        raise ConnectionError("the database is down")
        yield

    svc.resource(database())
    with pytest.raises(ConnectionError, match="the database is down"):
        await svc.start()
    await eventually(has_no_new_lease)


async def test_share_that_leaves_during_a_shutdown_loses_its_keys_before_the_lease_ends(kv: Client):
    shared = SharedSession(kv, TTL)
    leaving, staying = shared.share("leaving/"), shared.share("staying/")
    share = await leaving.live()
    await kv.put("leaving/key", "", lease=share)
    await kv.put("staying/key", "", lease=await staying.live())
    shared.begin_shutdown()
    await leaving.close()
    assert share.state is SessionState.LOST
    await until_count(kv, "leaving/", 0)
    assert await kv.get("staying/key") is not None
    await shared.close()


async def test_closing_one_jobs_session_deletes_its_keys_but_not_those_of_other_handlers(make, kv: Client):
    svc = make()
    closer, other, terms = Holder(svc, "closer"), Holder(svc, "other"), terms_of(svc)
    async with svc:
        job, bystander, leadership = await closer.start(), await other.start(), await terms.get()
        await kv.put("mine", "", lease=job.session)
        await kv.txn(then=[Put("mine-too", "", lease=job.session.lease_id)])
        await Lock(kv, "mine-locked", session=job.session).acquire()
        await kv.put("theirs", "", lease=bystander.session)
        await job.session.close()
        await until_claimed_again(kv, job)
        assert job.lost.is_set()
        assert not await kv.range("mine", prefix=True)
        assert await kv.get("theirs")
        assert await is_held(kv, bystander)
        assert await is_held(kv, leadership)


async def test_closing_a_leader_handlers_session_ends_its_term_but_keeps_other_handlers_claims(make, kv: Client):
    svc = make()
    other, terms = Holder(svc, "other"), terms_of(svc)
    async with svc:
        job, first = await other.start(), await terms.get()
        await first.session.close()
        assert await is_held(kv, await terms.get())
        assert first.revoked.is_set()
        assert await is_held(kv, job)


async def test_keys_attached_to_a_leaders_session_are_deleted_when_its_term_ends(make, kv: Client):
    svc, terms = make(), asyncio.Queue()

    @svc.leader("boss")
    async def lead(leadership: Leadership) -> None:
        is_first = not await kv.get("failed")
        if is_first:
            await kv.txn(then=[Put("failed", ""), Put("address", "", lease=leadership.session)])
            raise OSError("the first term fails")
        terms.put_nowait(leadership)

    async with svc:
        await terms.get()
        assert await kv.get("address") is None


async def test_blocking_task_handler_gets_a_sync_session(kv: Client, endpoint, namespace):
    svc, sessions = sync.Service("shop", endpoints=endpoint, namespace=namespace, ttl=TTL), []

    @svc.task
    def work(job: sync.Job) -> None:
        sessions.append(job.session)

    await asyncio.to_thread(svc.start)
    try:
        await asyncio.to_thread(work.enqueue)
        await eventually(lambda: sessions)
    finally:
        await asyncio.to_thread(svc.stop)
    assert isinstance(sessions[0], sync.Session)


async def test_task_and_leader_handlers_are_notified_and_resume_after_the_service_loses_its_lease(make, kv: Client):
    svc = make()
    busy, idle, terms = Holder(svc, "busy"), Holder(svc, "idle"), terms_of(svc)
    async with svc:
        job, leadership = await busy.start(), await terms.get()
        await until_count(kv, "queues/idle/waiting/", 1)
        await revoke_unannounced(kv, job.session)
        recovered = [await busy.started.get(), await terms.get()]
        busy.finish.set()
        recovered.append(await idle.start())
        assert job.lost.is_set()
        assert leadership.lost.is_set()
        assert {held.session.lease_id for held in recovered} == set(await kv.leases())
        assert len(await kv.leases()) == 1


async def test_queue_claim_that_arrives_after_its_session_was_closed_is_void(make, kv: Client, monkeypatch):
    svc = make()
    holder = Holder(svc, "work", concurrency=2)
    async with svc:
        first = await holder.start()
        await until_count(kv, "queues/work/waiting/", 1)
        claims = []

        async def close_then_deliver(deliver) -> None:
            await first.session.close()
            await deliver()
            claims.append(len(await kv.range("queues/work/claims/", prefix=True)))

        lose_response(monkeypatch, b"/voided/%x" % first.session.lease_id, close_then_deliver)
        second_id = await holder.task.enqueue()
        await eventually(lambda: claims)
        assert claims == [0]
        holder.finish.set()
        assert {(await holder.started.get()).id for _ in range(2)} == {first.id, second_id}


async def test_lock_key_written_after_its_shared_session_was_closed_is_removed(make, kv: Client, monkeypatch):
    svc, sessions = make(), asyncio.Queue()

    @svc.leader("boss")
    async def lead(leadership: Leadership) -> None:
        sessions.put_nowait(leadership.session)

    async with svc:
        session = await sessions.get()
        lost = lose_response(monkeypatch, b"late-lock/", lambda _: session.close())
        with pytest.raises(SessionLostError):
            await Lock(kv, "late-lock", session=session).acquire()
        await lost[0]()
        await until_count(kv, "late-lock/", 0)


async def test_keys_of_a_session_closed_during_an_outage_are_deleted_afterwards(make, kv: Client, endpoint):
    async with FaultProxy(endpoint) as proxy:
        svc = make(proxy.endpoint)
        closer, other = Holder(svc, "closer"), Holder(svc, "other")
        async with svc:
            job, bystander = await closer.start(), await other.start()
            proxy.cut()
            closing = asyncio.ensure_future(job.session.close())
            await job.lost.wait()
            closing.cancel()
            await asyncio.wait({closing})
            proxy.restore()
            await until_claimed_again(kv, job)
            assert await is_held(kv, bystander)


# Tests of permissions that are revoked while the service runs.


def etcd_release(server: str) -> Release | None:
    return {"etcd": newest(), "old etcd": OLD}.get(server)


@pytest.fixture(scope="module", params=["etcd", "old etcd", "kvserver"])
def guarded(request: pytest.FixtureRequest) -> Iterator[str]:
    """A server with authentication, and the users root and shop."""

    async def enable(endpoint: str) -> None:
        async with Client(endpoint, timeout=SECONDS_MAX) as kv:
            for name in ("root", "shop"):
                await kv.auth.add_role(name)
                await kv.auth.add_user(name, name)
                await kv.auth.grant_role(name, name)
            await kv.auth.enable()

    args = ["--bcrypt-cost=4"]
    release = etcd_release(request.param)
    with NodeProcess(args=args) if release is None else GenuineEtcd(args=args, release=release) as server:
        asyncio.run(enable(server.endpoint))
        yield server.endpoint


@pytest_asyncio.fixture
async def root(guarded: str, namespace: str, monkeypatch) -> AsyncIterator[Client]:
    """A client of root. Services log in as shop, who may use the queues denied and other, cron jobs, and lead."""
    async with Client(guarded, user="root", password="root", namespace=namespace, timeout=SECONDS_MAX) as client:
        for prefix in ("queues/denied/", "queues/other/", "fires", "leaders/"):
            await client.auth.grant_permission("shop", "readwrite", namespace + prefix, prefix=True)
        monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
        monkeypatch.setenv("KVCTL_USER", "shop:shop")
        yield client


@pytest.mark.parametrize("noticed_by", ["claim", "renewal", "close", "put"])
async def test_revoking_access_to_one_task_queue_leaves_other_handlers_their_jobs_and_leadership(
    guarded: str, root: Client, namespace: str, noticed_by: str, caplog, request
):
    # etcd 3.5.1 checks the other keys of a lease only for a plain put and a revocation. It also allows the nested
    # txn that deletes the keys of a closed session, so the lease need not be replaced after that.
    is_old_etcd = etcd_release(request.node.callspec.params["guarded"]) == OLD
    svc = Service("shop", endpoints=guarded, namespace=namespace, ttl=TTL, drain=0)
    denied, other, terms = Holder(svc, "denied"), Holder(svc, "other", concurrency=2), terms_of(svc)
    svc.cron("0 0 29 2 *", name="report")(lambda: None)
    async with svc:
        doomed, job, leadership = await denied.start(), await other.start(), await terms.get()
        await until_count(root, CRON_WORKERS, 1)
        await until_count(root, "queues/other/waiting/", 1)
        old = int(job.session.lease_id)
        await root.auth.revoke_permission("shop", namespace + "queues/denied/", prefix=True)
        if noticed_by == "claim":
            await other.start()
        elif noticed_by == "renewal":
            # Suspend the session, as happens after half of the TTL without a renewal.
            job.session.lease._changed(SessionState.SUSPENDED)
        elif noticed_by == "close":
            await doomed.session.close()
        if noticed_by == "put" or (is_old_etcd and noticed_by != "close"):
            # Deleting its entry makes the cron worker write it again with a plain put.
            await root.delete(CRON_WORKERS, prefix=True)
        await eventually(doomed.lost.is_set)
        is_deleted = is_old_etcd and noticed_by == "close" and await root.get(doomed.key) is None
        if not is_deleted:
            await eventually(lambda: f"lease {old:x} could not be revoked" in caplog.text)
            # Revoke the old lease, instead of waiting for it to expire.
            await root.revoke_lease(old)
        await until_count(root, CRON_WORKERS, 1)
        assert await is_held(root, job)
        assert await is_held(root, leadership)
        assert "the task 'other' failed" not in caplog.text
        await root.auth.grant_permission("shop", "readwrite", namespace + "queues/denied/", prefix=True)
        await until_claimed_again(root, doomed)


@pytest.mark.parametrize("writer", ["worker record", "leader"])
async def test_write_that_is_denied_for_another_handlers_key_succeeds_on_a_new_lease(
    guarded: str, root: Client, namespace: str, writer: str
):
    await root.auth.grant_permission("shop", "readwrite", namespace + "services.", prefix=True)
    async with Client(guarded, user="shop", password="shop", namespace=namespace, timeout=SECONDS_MAX) as kv:
        shared = SharedSession(kv, TTL)
        await kv.put("queues/denied/claim", "", lease=await shared.live())
        await root.auth.revoke_permission("shop", namespace + "queues/denied/", prefix=True)
        async with AsyncExitStack() as stack:
            stack.push_async_callback(shared.close)
            if writer == "leader":
                election = Election(kv, "leaders/boss")
                leading = asyncio.create_task(election._run_on(Host(shared, Dispatcher()), lambda _: None))
                stack.push_async_callback(asyncio.wait_for, leading, SECONDS_MAX)
                stack.callback(election.stop)
            else:
                record = WorkerRecord(kv, "shop", shared, list, [])
                record.start(LoopSupervisor(kv, "shop"))
                stack.push_async_callback(record.close)
            await until_count(root, "leaders/" if writer == "leader" else "services.processes/", 1)


async def test_forbidden_task_does_not_invalidate_the_shared_service_lease(
    guarded: str, root: Client, namespace, caplog
):
    svc = Service("shop", endpoints=guarded, namespace=namespace, ttl=TTL, drain=0)
    other = Holder(svc, "other")
    Holder(svc, "forbidden")
    async with svc:
        job = await other.start()
        await eventually(lambda: caplog.text.count("the task 'forbidden' failed") >= 3)
        assert await is_held(root, job)
        assert "is unusable" not in caplog.text
