"""Finds races on purpose: runs the recipes' tests with delayed watches, delayed connections and stalls.

``tests.support.jitter`` adds the delays. All of them are legal, so a failure is a race in the test or in the library.

Each seed runs the tests once with each kind of delay. The kinds are not combined, because they hide each other's races:
a lagging watch has time to catch up while a response is delayed, or while the process stalls.

Without arguments, the campaign divides the files of ``tests/recipes`` into ten parts, and each seed runs the main
suite's tests in one part. Ten consecutive seeds therefore cover all those tests. Files or tests that are named on the
command line run in full with every seed.

One seed shows little. A race between two watches fails with about a third of the seeds, and a stall hits the window of
a short timer far more rarely. Child processes get no delays.
"""
