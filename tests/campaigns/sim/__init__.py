"""Whole clusters on a virtual clock, network and disk: one seed is one run, exactly repeatable.

See docs/contributing.md. ``python -m tests.campaigns.sim --help`` runs many seeds, or repeats one with its trace.

- ``world`` time and chance: a queue of events, one generator, the trace;
- ``host`` one machine: its clock, its disk, and the member on it, driven by the driver that runs in production;
- ``network`` what the members say to each other, late, twice, out of order or never;
- ``clients`` ``watchers`` ``lease_holders`` those who use the cluster, and write down what they saw;
- ``fault_injection`` what goes wrong, and when; ``options`` how much of it, drawn from the seed;
- ``cluster`` a run: the storm, the calm after it, and the verdict;
- ``mutants`` members with a known bug each, which the verdict has to find.

Read a trace from the end. Adding ``print`` keeps the run the same, as long as nothing draws another random number. Then
write the smallest test for the cause, without the seed, which the next change to the options invalidates.
"""
