"""The model test: real services on a real member, in virtual time.

A ``script`` says what happens. A ``simulation`` plays it with the workers of a ``fleet``, on the processes of ``world``
and the member of ``network``, in front of which ``request_faults`` may stand. ``seams`` connects the library to them,
and ``campaign`` runs scripts in forked children.

Each recipe has a scenario, a subclass of ``Simulation`` with its own declarations, steps and properties.

- ``tasks``: The events also include delays, pauses, cancellations, timeouts, poison jobs, clock steps. Jobs make
  progress fairly, within their concurrency limits and attempt counts. Nothing starts after a cancellation, and nothing
  leaks.
- ``pubsub``: The events also include deploys and rollbacks that change shards, kinds and retention, trimming, expiry,
  retries, seeks, threads that outlive their timeout, messages that kill their process. Each message is handled,
  dead-lettered, skipped by a seek or counted as lost, and no loss is reported falsely. A key's calls and their effects
  stay in order, a crash does not end batching, no retry is early, and only a declared limit deletes messages.
- ``config``: The events also include updates, canaries, rollbacks, conflicts between layers, deploys that change the
  model, slow callbacks and validators, revoked permissions. Each process uses the intended version or reports a
  problem. An update changes only its own field, and the stored schema follows the code. A new process passes over no
  newer valid version. A callback's ``old`` is the last value that it applied, a promotion never takes a canary back to
  the old version, and a stopped process is not listed.
- ``discovery``: The events also include checks that fail or hang, deploys, partitions that heal unevenly, deleted or
  overwritten records, failed calls, revoked permissions. Each view converges on the healthy instances, and keeps those
  that expire during its own outage. An instance that leaves and returns is no longer ejected.
- ``locks``: The events also include deploys that change a limit, resignations, leaders that ignore cancellation,
  guarded writes. A lock never has more holders than the largest declared limit. There is at most one leader, and every
  worker campaigns again. The keys that a leader attaches to its session end with its term.

An outage makes a client start over, which can hide a missing retry or guard. So in every scenario, two of three scripts
also have faults that hit single requests or watches:

- A few requests are rejected, or time out with or without being applied. Watches and lease renewals keep working. A
  failed request is repeated.
- Watches are created late, responses arrive after later events, or some watches lag behind the others. No change is
  lost between a read and its watch, and nothing relies on the order of separate streams.
- A write is held back until its sender's leases have ended, and arrives before or after a successor takes over. A
  former owner stores no offset or dead letter, finishes no job, and makes no guarded write.

A failure is shrunk to a short script, which ``python -m tests.campaigns.engine_model SCENARIO --script '...'`` replays
with a trace. The scripts do not compact or fill the store, and do not mix library versions. A write that is held back
always arrives before its sender can resend it. ``make test`` runs the first five seeds of each scenario except
``tasks``, and a few scripts that each aim at one race.
"""
