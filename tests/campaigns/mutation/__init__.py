"""Mutation testing: how many small bugs in the guarantees' modules, or in changed lines, do the tests catch?

``areas`` names those modules, ``changes`` finds those lines, and ``mutants`` derives the bugs from them with Cosmic
Ray's operators. ``line_index`` records with ``probes`` which tests execute each line, and a ``trial`` runs those tests
on one mutant, in a ``workspace`` that is a copy of the checkout. ``outcomes`` keeps the results for later runs.
``equivalent.toml`` lists the mutants that cannot change behaviour.

Cosmic Ray's own runner is not used, because it runs one fixed command for every mutant, and edits the checkout.

The mutants are drawn at random from the functions that carry the guarantees: locks and election, registration with its
health checks, discovery's mirror, topics, a consumer group's backlog and commits, the queue, cron and schedules, the
reading of settings, the outbox, the client, and the server's leases, Raft, WAL, MVCC and authentication. A mutant
deletes a statement, or applies one of Cosmic Ray's operators. Those negate a condition, shift a boundary or a number,
swap an operator, skip a loop or disable an exception handler. Log calls, error texts, annotations and constants are not
changed.

With ``SINCE``, they are drawn instead from the statements that have changed since a commit, in any function of
``kvserver`` and ``recipes``. ``areas`` lists the few modules that are left out, with the reasons.

Each mutant gets at most a minute of the tests that execute its statement, all on kvserver. They come from ``make test``
and from the slow tests of the mutated packages. Those that were committed with the line, or are named after its module,
run first. A test that fails or hangs twice kills the mutant. A survivor that cannot change behaviour is *equivalent*,
and does not count. Those judgements are model-labelled, and ``tests/campaigns/mutation/equivalent.toml`` gives the
reason for each.

``ONLY`` takes an area, or any part of a mutant's name. The first run records which lines each test executes, which
takes several minutes. Later runs repeat that only for the test files that a change affects. An interrupted run resumes
when the same command is repeated.

The seed is taken from the commit and the tests, so a run after new tests draws a new sample. Only the first score of a
sample counts. ``SEED`` repeats an earlier sample, to check that the new tests kill its survivors.

The target is 90 %. The scores in ``tests/campaigns/README.md`` come from these samples:

- The recipes and the outbox: 120 of 4,700 mutants, with seed 2026, on 0.9.0.dev0.
- The client, health checks, leases and Raft: 60 of 6,300 mutants, with seed 2029, on 0.10.0.dev0. It used a subset of
  the tests, without the Raft simulation. Two earlier samples scored 82 % and 83 %, before more tests were written.
- Queues, cron, schedules, topics, the WAL, MVCC and authorization: 60 of 10,229 mutants, with seed 13, on 0.13.0.
- The lines that changed after 0.12.0: 100 of 1,515 mutants, with seed 3, on 0.14.0. The survivors of three earlier
  samples, with 600 mutants in all, had received tests before. Those samples overlap this one.
"""
