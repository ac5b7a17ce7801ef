"""How the cost of each operation grows when one of its dimensions becomes ten times as large.

Each recipe's module has a table of rows (``row.py``). A row runs the real library and a real member in the virtual time
of the model test, so its counts do not depend on the machine's speed or load (``trial.py``).

Authentication is on. The rows act as a user whose role has only the ``PREFIXES`` of their module.

A loop that calls no function is invisible in a count of calls. Rows about large values therefore count allocated bytes.
"""
