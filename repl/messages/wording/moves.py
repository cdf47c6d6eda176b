"""Moving and replacing a replica."""

from repl.messages.steps import Step
from repl.messages.wording import LOSE_DATA, Code, Template, peer_status

TEMPLATES: dict[str, Template | str] = {
    # What a move waits for.
    "move-needs-primary": "only a primary moves its peer's replica, and {node} is not primary",
    "no-move-under-pacemaker": "a replica cannot be moved under Pacemaker",
    "cannot-move": "{peer} runs a version of repld that cannot take part in a move; upgrade it",
    "newcomer-other-arbiter": "{peer} has other [failover] settings than {node}",
    "newcomer-not-blank": "{peer} already holds a replica of {volume} that must not be overwritten",
    "newcomer-behind": "{peer} does not have all data yet",
    "newcomer-slow": "{peer} has synced too slowly to join without holding clients back",
    "newcomer-lacks-snapshots": "{peer} has yet to fetch these snapshots: {names:, }. If that "
    "lasts, it has no space for them, or they must be deleted because one copy is damaged and "
    "the other is damaged or suspect",
    "newcomer-records-loss": "{peer} has yet to record which blocks are lost. If that lasts, it "
    "cannot write to its state_dir; run replctl status {volume} on {peer}",
    "move-needs-peer": "{peer} is not in sync, and a move never runs on one replica",
    "move-awaits-switch": "the services are still starting on {node}",
    "move-needs-repair": "the replicas differ, and {peer} may hold the only good copy; see "
    "replctl verify {volume}",
    "not-alone-yet": "{node} has not continued without {peer}, which may hold newer data",
    "join-unconfirmed": "{peer} has not confirmed its join yet",
    # The node that leaves, and a newcomer that is refused.
    "retired": "the replica of {volume} on {left} has moved to {peer}",
    "fix-REPLICA_RETIRED": "→ nothing to do; {node} removes this replica",
    "retired-but-primary": Template(
        "",
        Step(
            "if {peer} does not serve the volume, end the move if there is one",
            "replctl move {volume} --cancel",
        ),
        Step("then rebuild its replica", "replctl move {volume} --from {peer}"),
    ),
    "fix-NEWCOMER_REFUSED": Template("", peer_status("see why the move waits")),
    # A provisional generation, in a move or an exchange.
    "member-replaced": "{peer} takes its place as the secondary",
    "swap-undecided": "{node} is taking the place of the secondary, which may still take over "
    "→ try again in a few seconds",
    "leaving-node-armed": Template(
        "etcd has not recorded the promotion, and the node whose place {node} is taking in a move "
        "may take over as soon as it reaches etcd",
        Step("start a majority of etcd's voters", where="the voters"),
        Step(
            "or power off both other nodes of the move, and then",
            LOSE_DATA,
            node="{node}",
            loses="any write that one of them acknowledged alone",
        ),
    ),
    "swap-overtaken": Template(
        "etcd shows that another node has taken over while {volume} was changing its secondary",
        Step("bring that node back", where="that node"),
        Step(
            "if it is gone for good",
            LOSE_DATA,
            node="{node}",
            loses="the writes that only that node has",
        ),
    ),
    "awaits-former-member": Template(
        "{volume} is not served, because {former} was being replaced as its secondary, and may "
        "have taken over",
        Step("start repld on {former}, and check the network to it", node="{former}"),
        Step(
            "or power {former} off, and then",
            "replctl promote {volume} --peer-dead {former}",
            node="{node}",
            loses="any write that {former} acknowledged alone",
        ),
    ),
    # The new pair, after a start.
    "record-awaited": "{node} has just started during a move, and has yet to read from etcd "
    "whether another replica was promoted meanwhile → try again in a few seconds",
    "replaced-node-promoted": Template(
        "etcd shows that an operator has promoted {left}, whose replica a move had already "
        "replaced, so {node} does not become primary",
        Step("to keep the volume on {left}, start repld there if it is down", node="{left}"),
        Step(
            "then end the move and rebuild this replica",
            "replctl move {volume} --cancel && replctl move {volume} --from {node}",
        ),
        Step(
            "if {left} is gone for good",
            LOSE_DATA,
            node="{node}",
            loses="the writes that only {left} has",
        ),
    ),
    # Events.
    "REPLICA_MOVED": "{peer} has joined in place of {former}",
    "MOVE_SET_BACK": "{newcomer} has not completed its join, so {peer} is the peer again",
}


CODES = {
    "MOVE_SET_BACK": Code(
        event=("warning", "The new replica of a move did not get in sync, so the old one stays."),
        remedy="The move begins again by itself. If the new node is down, cancel the move.",
    ),
    "REPLICA_MOVED": Code(event=("info", "A new replica has joined in place of the peer's.")),
}
