"""The refusals that both `replctl` and the daemon give."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from repl.messages.errors import Refused
from repl.messages.steps import Advice, Step


def live_volume_refusal(name: str, volume_id: str) -> Refused:
    """Return the error for a purge that names a live volume by its id."""
    return Refused(
        f"Nothing of {name} was erased.",
        f"{volume_id} is the id of the live volume {name}, and not of a kept copy",
        f"take the id of the copy that you mean from:  replctl list {name} --deleted",
        code="VOLUME_IS_LIVE",
    )


def shared_name_refusal(name: str, nodes_by_id: Mapping[str, Sequence[str]]) -> Refused:
    """Return the error for an order by a name that several live volumes have."""
    places = (f"{key} on {' and '.join(nodes)}" for key, nodes in sorted(nodes_by_id.items()))
    why = f"{len(nodes_by_id)} volumes of the catalogue have the name {name}: {', '.join(places)}"
    advice = Advice(
        Step("give the first one another name", f"replctl rename {name} NEW"),
        Step(
            "if that is refused, and keep_deleted is not 0, pass one through the wastebasket",
            f"replctl delete {name} --id ID && replctl undelete {name} --id ID --as NEW",
        ),
    )
    return Refused(f"Cannot tell which {name} is meant.", why, advice, code="NAME_IN_BOTH")
