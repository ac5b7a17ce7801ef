"""``make test-changed``: runs the tests of the main suite that execute the code that differs from a commit.

``differences`` finds the statements at which the old and the new code part. ``selection`` looks them up in the index of
the mutation campaign, which knows the statements that each test executes. ``plugin`` makes pytest run only those tests.

An edit does not make the index stale, because a test runs as it did before until it reaches the first changed
statement. The index may therefore have been recorded before the edit or after it.

The nearest tests run first. A test also fails if it takes 15 seconds more than six times its usual duration. Comments
and docstrings select no test, and tests that only read the source are never selected.
"""
