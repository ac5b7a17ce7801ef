"""Finds a document for an object by asking the model. No I/O.

A dump is not input: it has derived values, and values from the environment, from bases and from default factories. The
search therefore leaves out every dumped value without which the model still arrives at the object. Each question is
one validation, so call it through ``call_user_code``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence

from recipes._base.serialization import changed_fields, parts_of
from recipes.client.types import Json
from recipes.config._documents.document import has_field
from recipes.config._model.input_fields import ABSENT
from recipes.config._model.input_tree import Node, is_model
from recipes.errors import ConfigInvalidError

Nodes = frozenset[Node]


class InputSearch:
    """The smallest document from which the model makes an object, or comes closest to it.

    Args:
        root: The object.
        read: Validates a document. It raises ``ValueError`` or ``ConfigInvalidError`` if the document is invalid.
        required: Selects nodes that the document must have in any case.
        has_other_sources: Whether bases or the environment may supply any single value.
        inherited: What the bases supply.
    """

    def __init__(
        self,
        root: Node,
        read: Callable[[Json], object],
        required: Callable[[Node], bool] = lambda node: False,
        *,
        has_other_sources: bool = False,
        inherited: Json = None,
    ) -> None:
        self._root = root
        self._read = read
        self._has_other_sources = has_other_sources
        self._inherited = inherited
        self._results: dict[Nodes, dict[Node, object] | None] = {}
        self._optional = [node for node in root.walk() if node.is_optional]
        free = [node for node in self._optional if not required(node)]
        first_guess = frozenset(node for node in free if node.is_unchanged or node.is_default)
        self._omitted = self._pruned(self._completed(first_guess), free)

    @property
    def document(self) -> Json:
        """The document."""
        return self._root.render(self._omitted)

    @property
    def dumped(self) -> list[Node]:
        """The nodes whose input in the document comes from the dump."""
        return [node for node in self._root.walk(self._omitted) if node.is_optional]

    def copied_defaults(self, is_wanted: Callable[[Node], bool]) -> list[Node]:
        """Return the values that the document has only because it replaces the default of a group around them."""
        values = [one for one in self._root.walk(self._omitted) if one.children is None and not one.is_kept]
        suspects = [one for one in values if one.is_unchanged and one.data not in (ABSENT, None, "") and is_wanted(one)]
        around = {group for one in suspects for group in one.lineage() if group is not one}
        groups = [one for one in self._optional if one in around and one.declared and not self._is_required(one)]
        copied: set[Node] = set()
        for batch in self._batches(groups):
            if (faults := self._faults(self._omitted | batch)) is not None:
                replaced = [node for node, result in faults.items() if parts_of(result, excluded=True) is None]
                lost = {one for node in replaced for one in node.walk()}
                copied.update(one for group in batch for one in group.walk() if one not in lost)
        return [one for one in suspects if one in copied]

    def add(self, is_wanted: Callable[[Node], bool]) -> None:
        """Add values that the document does not need, unless that changes the result or reveals a private value."""
        self._add([node for node in self._optional if is_wanted(node) and not _is_private(node)], self._omitted)

    def add_defaults(self, is_wanted: Callable[[Node], bool] = lambda node: True) -> None:
        """Add constant defaults. A value that a validator assigns is derived, even while it equals the default."""
        self.add(lambda node: node.is_default and is_model(node.value) and is_wanted(node))
        assigned = set(self._root.assigned(self._read(self.document)))
        self.add(lambda node: node.is_default and node not in assigned and is_wanted(node))

    def failures(self, is_excused: Callable[[Node], bool] = lambda node: False) -> list[str]:
        """Return the names of the values that the document does not reproduce.

        Raises:
            ConfigInvalidError: The document is invalid.
        """
        faults = self._faults(self._omitted)
        if faults == {}:
            return []
        repeated = dict(self._root.differences(self._read(self.document)))
        present = set(self._root.walk(self._omitted))
        names: list[str] = []
        for node, result in (faults or {}).items():
            # A validator may assign a new value each time, such as a timestamp. No document can reproduce that.
            is_volatile = node not in present and changed_fields(result, repeated.get(node, result), excluded=True)
            if not is_volatile and not is_excused(node):
                models = (type(one.value) for one in node.lineage() if one is not node and is_model(one.value))
                owner = next(models, None)
                names += changed_fields(node.value, result, excluded=True, path=".".join(node.path), owner=owner)
        return list(dict.fromkeys(names))

    def _faults(self, omitted: Nodes) -> dict[Node, object] | None:
        """Return the nodes that get another value, with that value, or None if the document is invalid."""
        if omitted not in self._results:
            try:
                result = self._read(self._root.render(omitted))
            except (ValueError, TypeError, ConfigInvalidError):
                self._results[omitted] = None
            else:
                self._results[omitted] = dict(self._root.differences(result))
        return self._results[omitted]

    def _is_no_worse(self, new: Nodes, old: Nodes) -> bool:
        faults = self._faults(new)
        return faults is not None and faults.keys() <= (self._faults(old) or {}).keys()

    def _completed(self, omitted: Nodes) -> Nodes:
        """Put omitted nodes back until the result is right, or none of them can help."""
        while (faults := self._faults(omitted)) != {}:
            if faults is None:
                needed = frozenset(filter(self._is_required, omitted)) or omitted
            else:
                around = omitted.intersection(one for node in faults for one in node.lineage())
                needed = around or omitted.intersection(one for node in faults for one in node.walk())
            if not needed:
                break
            omitted -= needed
        return omitted

    def _is_required(self, node: Node) -> bool:
        return node.declared is not None and node.declared.is_required and not has_field(self._inherited, node.path)

    def _pruned(self, omitted: Nodes, candidates: Iterable[Node]) -> Nodes:
        """Omit the candidates that the result does not need. Derived fields tend to come last, so it starts there."""
        present = set(self._root.walk(omitted))
        for batch in reversed(self._batches(node for node in candidates if node in present)):
            faults = self._faults(omitted | batch) or {}
            for unneeded in (batch, batch.difference(one for node in faults for one in node.lineage())):
                if unneeded and self._is_no_worse(omitted | unneeded, omitted):
                    omitted |= unneeded
                    break
        return omitted

    def _batches(self, nodes: Iterable[Node]) -> list[Nodes]:
        """Group the same field of all items and entries, so that a long list costs no more validations than a short."""
        batches: defaultdict[object, list[Node]] = defaultdict(list)
        for node in nodes:
            pattern = tuple(id(one.declared) for one in node.lineage())
            # Another source may supply a single entry of a mapping, but only a whole list.
            is_in_list = any(isinstance(one.data, list) for one in node.lineage() if one is not node)
            batches[node if self._has_other_sources and not is_in_list else pattern].append(node)
        return sorted(map(frozenset, batches.values()), key=lambda batch: len(next(iter(batch)).path))

    def _add(self, wanted: Sequence[Node], before: Nodes) -> None:
        """Add all of the nodes that can be added. It bisects, because usually that is all of them."""
        if before.isdisjoint(wanted):
            return
        present = set(self._root.walk(before))
        others = set(self._optional).difference(wanted, present)
        omitted = self._pruned(self._completed(before.difference(wanted)), filter(others.__contains__, self._optional))
        reveals = any(_is_private(node) for node in self._root.walk(omitted) if node not in present)
        if self._is_no_worse(omitted, before) and not reveals:
            self._omitted = omitted
        elif len(batches := self._batches(wanted)) > 1:
            for half in (batches[: len(batches) // 2], batches[len(batches) // 2 :]):
                self._add([node for batch in half for node in batch], self._omitted)


def _is_private(node: Node) -> bool:
    """Return whether a value may be a secret, or belong to this process alone."""
    return node.is_secret or node.has_factory
