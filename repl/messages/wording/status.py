"""The `why` and `next` of a volume's status: one sentence or one step for each part."""

from repl.messages.wording import PEER_STATUS, WAIT_IN_SYNC

TEMPLATES = {
    # Words of the peer, the supervisor or the link, as a sentence among others.
    "told": "{cause}",
    "nothing-to-do": "→ nothing to do",
    "wait-for-resync": f"→ nothing to do; to wait: {WAIT_IN_SYNC}",
    "no-data": "the volume holds no data yet → replctl volume adopt {volume}",
    # The peer is away.
    "away": "{peer} is not connected",
    "cut": "{by} disconnected {volume} from {peer} → replctl connect {volume}",
    "unanswered": "{peer} has not answered on a new connection yet → if it stays so:",
    "never-met": "{node} is waiting for {peer} to connect for the first time",
    "was-split": "at the last contact this replica and that on {peer} were in a split-brain "
    "→ then, to keep one of the two: replctl splitbrain show {volume}",
    "degraded": "{node} continues without {peer}",
    "needs-peer": "{cause}. So {node} may not be promoted now",
    "link-check": "→ {check}",
    "ask-peer": f"→ see why it does not connect, {PEER_STATUS}",
    "check-network": "→ look at the network",
    "check-hang": "→ see whether repld on {peer} hangs and needs a restart, or look at the network",
    "otherwise": "→ otherwise:",
    "start-peer": "→ start repld on {peer}; if it runs, {check:next}",
    "check-resource": "→ see whether {volume} runs on {peer}: crm_mon -1rf; if so, {check:next}",
    "start-daemon": "→ start repld on {peer}",
    "start-resource": "→ let Pacemaker start {volume} on {peer}",
    "start-grant-holder": "→ look at the network, then {start:next}: it could be promoted without "
    "warning, and would serve an older replica, if it did not reach {node}",
    # Serving without the peer.
    "serve-here": "→ to serve here meanwhile: replctl promote {volume}",
    "serve-here-unless": "→ to serve here meanwhile, unless {peer} was promoted since the two last "
    "met: replctl promote {volume}",
    "serve-instead": "→ to serve here meanwhile, stop repld on {peer}, then, {peer_dead:next}",
    "give-up-peer": "→ if {peer} is gone for good, give up the writes that only it has: "
    "{resort:next}",
    "restore-peer-disk": "{cause} → put the former disk of {peer} back; if it is gone for good, "
    "give up the writes that only it has: {resort:next}",
    # Clients wait.
    "awaits-permit": "{peer} did not answer, and {node} may not continue without it. Nothing has "
    "been acknowledged for {for_s:.0f} s",
    "connected-again": "{peer} is connected again ({phase})",
    "permit-or-peer": "→ bring {peer} back; or continue without it:  replctl continue {volume}",
    "awaits-grant": "{peer} did not answer, and {node} may not continue without a grant from "
    "{engine} → {advice:next}; or, {peer_dead:next}",
    "bring-peer": "→ bring {peer} back",
    "unblock-takeover": "→ to let this node take over: {steps:, then: }; otherwise:",
    "revalidating": "{node} did not run for a while, and clients wait to hear from {peer}",
    "peer-is-newer": "{peer} has continued without it, and their handshake is in progress "
    "→ if it stays so: see whether a disk of {node} or {peer} hangs",
    # A former primary.
    "resumes-alone": "{node} was a degraded primary and checks whether {peer} has superseded it",
    "resumes": "{node} was primary and resumes as soon as {peer} agrees",
    "may-be-promoted": "{peer} is not connected, and may have been promoted → start {peer}",
    # A connected peer.
    "slow": "{peer} is slow: {what} for {for_s:.1f} s. It is dropped after {limit_s:g} s "
    "→ look at the network and the disk of {peer}",
    "resync-paused": "the resync is {pause} "
    "→ to resume it, on {where}: replctl resync {volume} resume",
    "long-recovery": "After a crash, everything under the write intents is compared. {target} is "
    "inconsistent and cannot take over until that ends.",
}
