"""Questions about a field's descriptor that the supported versions of protobuf answer differently."""

from __future__ import annotations

from google.protobuf.descriptor import FieldDescriptor


def is_repeated(field: object) -> bool:
    """Return whether a field descriptor describes a list. protobuf 6 added ``is_repeated``, and 7 removed ``label``."""
    if hasattr(field, "is_repeated"):
        return bool(field.is_repeated)
    return getattr(field, "label", None) == FieldDescriptor.LABEL_REPEATED
