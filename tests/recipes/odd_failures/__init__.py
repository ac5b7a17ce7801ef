"""A table of odd failures: each place where the library calls the application, in each form of the API, for each fault.

In every cell, nothing is acknowledged that was not handled, no call returns with part of its work undone, nothing
hangs, the failure is logged or raised, and the recipe works afterwards.

- ``faults.py`` lists the exceptions, and ``forms.py`` lets one test drive the blocking and the async API.
- Each test is one place. It sets its recipe up once and then goes through all the faults, which keeps the table cheap.
  If a test fails, the last line of its captured output names the fault.

When the library calls the application in a new place, add a test to the file of that subject.
"""
