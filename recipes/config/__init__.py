"""Configuration that changes while programs run, and is always whole and valid.

- ``hot``: :class:`~recipes.config.hot_config.HotConfig`, what an application reads; ``follower`` keeps it current, with
  ``fallback`` for a start while nothing valid is in force;
- ``store``: :class:`~recipes.config.store.ConfigStore`, what editors use: publishing, history, diff, rollback, staged
  releases. It knows no model, so ``kvctl config`` uses it too; ``reader`` is its reading half;
- ``records``, ``document``, ``binding``: what is stored, how documents are written, and how they become an instance of
  the application's model; ``merging`` keeps what other versions of the model have;
- ``reports``, ``schema``, ``fields``: what a program tells its editors, and what is checked with that.

Keys, below the client's namespace:

==============================  ========================================================================================
``<key>``                       the document in force: JSON, YAML or TOML, nothing else, so every program can read it
``<key>/<field>/<field>``       instead of it, with ``tree=True``: a key per field, with texts as values
``<key>@history/<time>-<id>``   one entry a change: the document, who, when, why. Written in the txn that changes the
                                document, so the entry's create revision is the document's version
``<key>@staged``                a staged release, while there is one: document and rule in one key, so they come and go
                                together
``<key>@schema``                the JSON schema of a program's model, so that editors can check a document before
``<key>@refused/<instance>/…``  why a process (by pid) rejected a version; every change deletes them all
``<key>@refused/@last-good``    the version that they use instead, for processes that start meanwhile; every
                                process that may report a refusal can write it
==============================  ========================================================================================

A *version* is the revision at which a document was written. Versions only grow: a rollback stores an old document as a
new version. A document that somebody just put, without an entry, is kept in the entry of the change that replaces it.
"""
