"""Split-brains and their resolution."""

from repl.messages.steps import Step
from repl.messages.wording import STATUS, WAIT_IN_SYNC, Code, StepsOf, Template

_SHOW = "replctl splitbrain show {volume}"
_KEEP_PEER = "replctl splitbrain resolve {volume} --keep {peer}"
_KEPT = "{node} is kept; {peer} is to discard its changes"

TEMPLATES: dict[str, Template | str] = {
    # The status.
    "diverged": "this replica and {peer}'s have diverged (split-brain) "
    f"→ choose the replica to keep:  {_SHOW}",
    "both-primary": "Both are primary: their clients see different data.",
    "peer-discarding": "{node} is kept, and {peer} is discarding its changes",
    "peer-not-discarding": Template(
        "{node} is kept, but {peer} does not discard its changes: {refusal}", StepsOf("refusal")
    ),
    "choice-unstored": Template(
        "{node} and {peer} have diverged, and {node} is outdated: either it agreed to discard "
        "its changes for an interrupted `splitbrain resolve`, or {peer} became primary without it",
        "compare the two replicas first",
        Step("then, to keep {peer}", _KEEP_PEER, loses="the changes on {node}"),
    ),
    # Refusals.
    "cannot-resolve": Template(
        "{peer} runs a version that cannot resolve a split-brain",
        Step("upgrade repld on {peer}", node="{peer}"),
    ),
    "kept-already": Template(
        "{node} was chosen to be kept already, and {peer} to be discarded",
        Step(
            "to finish that",
            "replctl splitbrain resolve {volume} --keep {node}",
            loses="the changes on {peer}",
        ),
    ),
    "loser-is-primary": Template(
        "{volume} is primary on {node}{clients}; a replica in use cannot be discarded",
        Step(command="replctl demote {volume}", node="{node}"),
        Step("then, to overwrite it", _KEEP_PEER, loses="the changes on {node}"),
    ),
    "one-client": " and 1 client holds it",
    "clients": " and {count} clients hold it",
    "loser-is-busy": "another change of {volume} is in progress",
    "being-discarded": "{node} is already being discarded",
    "raced": "the opposite was requested on {winner} at the same time, and that request is "
    f"carried out → {_SHOW}",
    "agreement-forgotten": Template(
        "{node} does not remember that it agreed to discard its changes",
        Step("to confirm it again", _KEEP_PEER, loses="the changes on {node}"),
    ),
    "cut-before-choice": "the connection to {peer} broke before the choice was stored → " + _SHOW,
    "cut-after-agreement": "the connection to {peer} broke; if {peer} has stored the choice, the "
    f"resolution continues → {_SHOW}",
    "no-such-replica": "the volume has no replica on {keep} → name one of: {known:, }",
    "split-unknown": "only a handshake shows whether the replicas diverged, and both sides take "
    f"part in choosing → then:  {STATUS}",
    "same-writes": "both replicas hold the same writes ({peer}) → " + STATUS,
    "resyncing-already": "the replicas here and on {peer} are already being resynced "
    f"→ {WAIT_IN_SYNC}",
    # Results.
    "agrees-to-discard": "{node} agrees to discard its changes",
    "discarded-here": "{peer} is kept; the changes on {node} are discarded, and the blocks that "
    "differ are copied from {peer}",
    "discarded-there": "{node} is kept; {peer} has discarded its changes, and the blocks that "
    "differ are copied to it",
    "kept-untold": f"{_KEPT} (it is told at the next contact)",
    "kept-unobeyed": _KEPT + " (it does not discard its changes yet: {refusal})",
    # Events.
    "SPLIT_BRAIN_RESOLVED": "{node} and {peer} have one history again",
    "COPY_KEPT": _KEPT,
    "COPY_GIVEN_UP": "{peer} is kept: the changes on {node} are discarded",
    "FORK_DISCARDED": "{node} acknowledged no write by itself, so the replica on {peer} is kept",
}

_CHOOSE = (
    "Compare both sides with `replctl splitbrain show VOL`. Demote the node whose changes you "
    "want to discard, and run `replctl splitbrain resolve VOL --keep NODE`."
)
_AWAIT_RESYNC = "Wait for the resync: `replctl wait VOL --for in-sync`."

CODES = {
    "SPLIT_BRAIN": Code(
        error="The replicas have diverged: each has writes that the other lacks.", remedy=_CHOOSE
    ),
    "SPLIT_BRAIN_FOUND": Code(
        event=("error", "Both replicas acknowledged writes that the other lacks."), remedy=_CHOOSE
    ),
    "NOT_SPLIT": Code(
        error="There is no split-brain to resolve.",
        remedy="If the nodes do not replicate, `replctl status VOL` gives the cause.",
    ),
    "RESOLVE_PRIMARY": Code(
        error="The replica whose changes would be discarded is primary.",
        remedy="Unmount and demote the volume on the losing node, and run the command again.",
    ),
    "RESOLVE_DECIDED": Code(
        error="The other replica was already chosen, and that choice is stored.",
        remedy="`replctl splitbrain show VOL` shows the stored choice. Let the nodes connect, so "
        "that they carry it out.",
    ),
    "RESOLVE_RACED": Code(
        error="The opposite choice was made on the other node at the same time.",
        remedy="Agree on one choice with the other operator, and check `replctl splitbrain show "
        "VOL`.",
    ),
    "RESOLVE_INTERRUPTED": Code(
        error="The connection broke before the choice was confirmed.",
        remedy="Let the nodes connect. If `replctl splitbrain show VOL` then shows no choice, run "
        "the command again.",
    ),
    "RESOLVE_PEER_REFUSED": Code(
        error="The peer refuses to take part in resolving the split-brain.",
        remedy="Remove the cause that the message gives. If the peer cannot take part, copy the "
        "losing node's backing, and run `replctl volume adopt VOL --discard` there. That "
        "overwrites its replica, and keeps no undo version.",
    ),
    "RESOLVE_ORDERED": Code(
        event=(
            "warning",
            "An operator on this node chose the replica that survives a split-brain.",
        ),
        remedy=_AWAIT_RESYNC,
    ),
    "COPY_KEPT": Code(
        event=("warning", "This replica survives a split-brain; the peer's changes are discarded."),
        remedy=_AWAIT_RESYNC,
    ),
    "COPY_GIVEN_UP": Code(
        event=("warning", "This replica's changes since a split-brain are discarded."),
        remedy="Wait for the resync: `replctl wait VOL --for in-sync`. If you need the discarded "
        "changes, see `replctl undo list VOL`.",
    ),
    "FORK_DISCARDED": Code(
        event=("warning", "A generation that acknowledged no write was discarded automatically."),
        remedy="Nothing needs to be done: no acknowledged write was lost.",
    ),
    "SPLIT_BRAIN_RESOLVED": Code(event=("info", "The diverged replicas share one lineage again.")),
}
