"""`replctl volume adopt`: declare a replica of unknown origin to be the volume's data.

Only a fresh replica (one without a generation) can be adopted, and only if no peer is known to hold
the data. Otherwise two replicas would each claim to be authoritative.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from repl.core.cluster import identity, replacement
from repl.core.cluster.promotion import last_resort
from repl.core.model.verdict import granted, refused

if TYPE_CHECKING:
    from repl.core.volume import Volume


def adopt(volume: Volume, number: int) -> None:
    """Create the first generation with this node as its only member, or refuse the command."""
    if not volume.facts.fresh:
        verdict = refused(
            "ADOPT_NOT_NEEDED",
            "this copy belongs to the volume already",
            f"replctl status {volume.name}",
        )
        volume.answer(number, verdict)
        return
    for session in volume.sessions.values():
        if session.refusal_code == replacement.REFUSAL_CODE:
            volume.answer(number, refused("ADOPT_NOT_NEEDED", *identity.refusal_and_mend(session)))
            return
    holder = next((s.name for s in volume.sessions.values() if s.shows_data), "")
    if volume.facts.inconsistent or holder:
        wait = f"replctl wait {volume.name} --for in-sync"
        verdict = refused(
            "ADOPT_NOT_NEEDED",
            f"{holder or 'a peer'} holds the volume's data and this copy is new or half copied",
            wait if holder else f"{wait}   (if no other copy is left:  {last_resort(volume)})",
        )
        volume.answer(number, verdict)
        return
    if volume.changes.busy:
        volume.answer(number, refused("VOLUME_BUSY", "another change is in progress"))
        return
    for session in volume.sessions.values():
        session.drop("this copy was declared the one")
    volume.changes.adopt(lambda: volume.answer(number, granted("this copy is the one")))
