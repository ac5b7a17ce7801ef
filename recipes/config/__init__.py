"""Hot-reloaded configuration with validation, history and canary rollouts.

- ``hot_config``: :class:`~recipes.config.hot_config.HotConfig`, the application's API. ``reloader`` keeps it current,
  with the parts in ``_reading``; ``fallback`` finds a version to start with when the active one is invalid;
- ``store``: :class:`~recipes.config.store.ConfigStore`, the editing API: publish, history, diff, rollback and canary
  rollouts. It needs no model, so ``kvctl config`` uses it too; ``reader`` holds its read operations;
- ``history``, ``rollout``, ``document``, ``binding``: stored records, document formats, and conversion to the
  application's model; ``merging`` preserves fields used by other versions of the model;
- ``_bases``, ``_related``, ``_stored_bases``: how shared documents merge, and how tools read and show them;
- ``_editing``: writes with the model, the recovery after a rejection, YAML aliases, and warnings about other layers;
- ``editing``: changes and comparisons by field; ``flags``: :class:`~recipes.config.flags.Flag`, per-user feature flags;
- ``redaction``, ``secret_fields``: which fields are secret, and the one way to show a document to people;
- ``reports``, ``schema``, ``fields``: the schema and rejections that applications report, and schema validation;
  ``stored_schema`` follows deploys, and ``schema_editor`` and ``presets`` change fields without the model;
- ``reader_record``, ``status``, ``_processes``: which version each process uses.

Keys, under the client's namespace:

==============================  ========================================================================================
``<key>``                       the active document: plain JSON, YAML or TOML, so any program can read it
``<key>/<field>/<field>``       with ``tree=True``, instead of the document: one key per field, with string values
``<key>@history/<time>-<id>``   one entry per change: document, author, time, reason. Written in the same txn as the
                                document, so the entry's create revision is the document's version
``<key>@staged``                the canary rollout, if any: document and audience in one key, so they change atomically
``<key>@schema``                the JSON schema of the application's model, for validation before publishing
``<key>@refused/<instance>/…``  why a process (by pid) rejected a version; every change deletes them all
``<key>@refused/@last-good``    the version those processes use instead, for newly started ones; writable by
                                any process that may report a rejection
``<key>@refused/@reached/…``    one key per instance that applied the canary rollout
``<key>@readers/processes/…``   one key per process of a service: the version that it uses
``<key>@readers/models/…``      the schema of each model that those processes run
==============================  ========================================================================================

A base has the same keys. Each process reports to its bases as it does to its own key.

A *version* is the revision at which a document was written. Versions only grow: a rollback stores an old document as a
new version. A document written with a plain put has no entry; it is saved in the entry of the change that replaces it.
"""

from recipes._base.moved_modules import forward_released

__getattr__ = forward_released(__name__)
