"""The `why` and `next` of a volume's status: one sentence or one step for each part."""

from repl.messages.steps import Step
from repl.messages.wording import (
    BRING_PEER,
    START_PEER,
    START_REPLD,
    WAIT_IN_SYNC,
    StepsOf,
    Template,
    peer_status,
)

TEMPLATES: dict[str, Template | str] = {
    # Words of the peer, the supervisor or the link, as a sentence among others.
    "told": "{cause}",
    "nothing-to-do": "→ nothing to do",
    "wait-for-resync": Template("", "nothing to do", Step("to wait", WAIT_IN_SYNC)),
    "no-data": "the volume holds no data yet → replctl volume adopt {volume}",
    # The peer is away.
    "away": "{peer} is not connected",
    "cut": "{by} disconnected {volume} from {peer} → replctl connect {volume}",
    "unanswered": "{peer} has not answered on a new connection yet → if it stays so:",
    "never-met": "{node} is waiting for {peer} to connect for the first time",
    "was-split": "at the last contact this replica and that on {peer} were in a split-brain "
    "→ then, to keep one of the two:  replctl splitbrain show {volume}",
    "degraded": "{node} continues without {peer}",
    "needs-peer": "{cause}. So {node} may not be promoted now",
    "link-check": Template("", StepsOf("check")),
    "ask-peer": Template("", peer_status("see why it does not connect")),
    "check-network": "→ look at the network",
    "check-hang": Template(
        "",
        Step(
            "see whether repld on {peer} hangs and needs a restart, or look at the network",
            node="{peer}",
        ),
    ),
    "otherwise": "→ otherwise:",
    "start-peer": Template("", START_REPLD, StepsOf("check", "if it runs")),
    "check-resource": Template(
        "", Step("see whether {volume} runs on {peer}", "crm_mon -1rf"), StepsOf("check", "if so")
    ),
    "start-daemon": Template("", START_REPLD),
    "start-resource": Template("", Step("let Pacemaker start {volume} on {peer}", node="{peer}")),
    "start-grant-holder": Template(
        "",
        "look at the network",
        StepsOf(
            "start",
            "then, because {peer} could be promoted without warning and serve an older "
            "replica if it did not reach {node}",
        ),
    ),
    # Serving without the peer.
    "serve-here": "→ to serve here meanwhile:  replctl promote {volume}",
    "serve-here-unless": "→ to serve here meanwhile, unless {peer} was promoted since the two last "
    "met:  replctl promote {volume}",
    "serve-instead": Template(
        "",
        Step("to serve here meanwhile, stop repld on {peer}", node="{peer}"),
        StepsOf("peer_dead", "then"),
    ),
    "give-up-peer": Template(
        "", StepsOf("resort", "if {peer} is gone for good", loses="the writes that only it has")
    ),
    "restore-peer-disk": Template(
        "{cause}",
        Step("put the former disk of {peer} back", node="{peer}"),
        StepsOf("resort", "if it is gone for good", loses="the writes that only it has"),
    ),
    # Clients wait.
    "awaits-permit": "{peer} did not answer, and {node} may not continue without it. Nothing has "
    "been acknowledged for {for_s:.0f} s",
    "connected-again": "{peer} is connected again ({phase})",
    "permit-or-peer": Template(
        "", BRING_PEER, Step("or continue without it", "replctl continue {volume}")
    ),
    "awaits-grant": Template(
        "{peer} did not answer, and {node} may not continue without a grant from {engine}",
        StepsOf("advice"),
        StepsOf("peer_dead", "or"),
    ),
    "awaits-grant-beside-blank": Template(
        "{peer} came back with a new replica. Its former one may have passed {volume} on, so "
        "{node} may not continue without a grant from {engine}",
        Step(
            "if the former disk of {peer} is only not mounted, mount it and restart repld there",
            node="{peer}",
        ),
        StepsOf("peer_dead", "or"),
    ),
    "bring-peer": Template("", BRING_PEER),
    "unblock-takeover": Template("", StepsOf("steps", "to let this node take over"), "otherwise:"),
    "revalidating": "{node} did not run for a while, and clients wait to hear from {peer}",
    "peer-is-newer": "{peer} has continued without it, and their handshake is in progress "
    "→ if it stays so: see whether a disk of {node} or {peer} hangs",
    # A former primary.
    "resumes-alone": "{node} was a degraded primary and checks whether {peer} has superseded it",
    "resumes": "{node} was primary and resumes as soon as {peer} agrees",
    "may-be-promoted": Template("{peer} is not connected, and may have been promoted", START_PEER),
    # A connected peer.
    "slow": Template(
        "{peer} is slow: {what} for {for_s:.1f} s. It is dropped after {limit_s:g} s",
        Step("look at the network and the disk of {peer}", node="{peer}"),
    ),
    "resync-paused": Template(
        "the resync is {pause}",
        Step("to resume it", "replctl resync {volume} resume", node="{where}"),
    ),
    "long-recovery": "After a crash, everything under the write intents is compared. {target} is "
    "inconsistent and cannot take over until that ends.",
}
