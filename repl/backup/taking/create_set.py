"""Write the backups of one joint snapshot into a store, as a set.

Each manifest lists the ids of all, so the set is complete exactly if the store has them all. No
manifest is published before every volume's data is stored. So a failure rarely leaves a part.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Protocol, TypeVar

from repl.backup.history import lines
from repl.backup.store.manifest import Manifest, SetMember, id_after
from repl.backup.store.store import Store
from repl.backup.taking.create import Created, Source
from repl.messages.errors import ReplError


class SetSource(Source, Protocol):
    def redescribe(self, manifest: Manifest) -> None:
        """Have `describe` return this from now on."""


S = TypeVar("S", bound=SetSource)
Hook = Callable[[], None]


def create_set(
    store: Store, sources: Sequence[S], write: Callable[[S, Hook], Created], before_publishing: Hook
) -> list[Created]:
    """Publish a backup of each source. A single one is in no set. Raises ReplError.

    write: calls `create` with a source and its `before_publishing`.
    """
    if len(sources) > 1:
        _join(store, sources)
    created = _write_nested(sources, write, before_publishing)
    first = created[0].manifest
    if missing := lines.missing_set_members(store, first):
        volumes = ",".join(each.volume for each in first.members)
        raise ReplError(
            f"The set {first.set_id} is incomplete.",
            f"its backup of {missing[0].volume} was deleted or lost as soon as it was published",
            f"replctl backup create {volumes} {store.backend.words}",
            code="SET_INCOMPLETE",
        )
    return created


def _join(store: Store, sources: Sequence[SetSource]) -> None:
    """Give the manifests their final ids, and one time, because the nodes' clocks may differ."""
    manifests = [each.describe() for each in sources]
    made_at_s = manifests[0].made_at_s
    members = []
    for each in manifests:
        ids = (entry.id for entry in store.index_of(each.volume))
        members.append(SetMember(id_after(ids, made_at_s), each.volume, each.line))
    for source, each, member in zip(sources, manifests, members, strict=True):
        source.redescribe(replace(each, id=member.id, made_at_s=made_at_s, members=members))


def _write_nested(
    sources: Sequence[S], write: Callable[[S, Hook], Created], before_publishing: Hook
) -> list[Created]:
    """Write the other backups while the draft of the first keeps its chunks from every prune."""
    first, *rest = sources
    others: list[Created] = []

    def write_others() -> None:
        if not others:  # a backup calls this for each of its drafts
            others.extend(_write_nested(rest, write, before_publishing))

    created = write(first, write_others if rest else before_publishing)
    return [created, *others]
