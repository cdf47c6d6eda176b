"""A node that is unfit to serve: its disk has failed, is full, hangs or is slow."""

from repl.messages.settings import restart
from repl.messages.steps import Step
from repl.messages.wording import AGAIN, HALF_COPIED_LOSS, STATUS, Code, StepsOf, Template

_RESTART = restart("{volume}")
_LOOK = Step("look at the disks under the backing and state_dir", "dmesg | tail", node="{node}")
_IOSTAT = Step("look at the disks", "iostat -x 1", node="{node}")
_FAILED = "the local replica failed: {reason}"
_FULL = "no space is left for the local replica: {reason}"

TEMPLATES: dict[str, Template | str] = {
    "failed": Template(
        _FAILED,
        Step("let the peer serve", where="the peer"),
        Step(
            "then remove that cause (repair the disk, free its space, or end its other "
            "use) and run",
            _RESTART,
        ),
        Step(
            "to overwrite a disk that is new",
            "replctl volume adopt {volume} --discard",
            loses="what that disk holds",
        ),
        Step("only if every replica has failed, repair and restart each", where="every replica"),
        StepsOf("resort", "then", loses=HALF_COPIED_LOSS),
    ),
    "failed-alone": Template(
        _FAILED,
        Step(
            "{lack}: save what can be read of the backing, repair the disk (or free its "
            "space), and run",
            _RESTART,
        ),
        StepsOf("resort", "then", loses="the damaged blocks"),
    ),
    "peer-lacks-writes": "{peer} lacks what was acknowledged here since",
    "no-other-replica": "there is no other replica",
    "failed-see-status": f"{_FAILED} → {STATUS}",
    "full": f"{_FULL} → free space under the backing",
    "full-secondary": f"{_FULL} "
    "→ free space under the backing; the replica then resyncs automatically",
    "full-primary": f"{_FULL}. "
    "{pending} requests wait, and none is failed → free space under the backing, and they continue",
    "serve-on-peer": Template(
        "",
        Step(
            "or let the other node serve",
            "replctl switch {volume} --drop-clients",
            loses="what the clients have not synced",
        ),
    ),
    "succeeded": "{peer} has taken over from {node}",
    "gave-up": "{node} has handed {volume} over to {peer}",
    "was-unfit": "its disk was unfit",
    "promote-heir": Template(
        "", Step("if no node serves", "replctl promote {volume}", node="{peer}")
    ),
    "asked-to-withdraw": "{peer} is connected, but its disk is stuck: it is asked to step down "
    f"→ {AGAIN}",
    # Ailments.
    "disk-stuck": Template(
        "a disk of {node} has not finished {what} within {limit_s:g} s",
        _LOOK,
        Step("thaw a frozen filesystem", node="{node}"),
    ),
    "disk-errors": Template("a disk of {node} has failed its probe: {error}", _LOOK),
    "disk-full": Template(
        "no space is left for the replica on {node}",
        Step("free space under the backing on {node}", node="{node}"),
    ),
    "disk-slow": Template("a disk of {node} keeps taking over a second for an operation", _IOSTAT),
    "supervisor-silent": Template(
        "the main process of repld on {node} has not responded for {limit_s:g} s",
        Step(command="systemctl restart repld", node="{node}"),
    ),
    # Events.
    "DISK_FAILED": _FAILED,
    "DISK_FULL": _FULL,
    "DISK_HAS_ROOM": "the local replica has free space again",
    "SECTOR_REPAIRED": "{length:size} at byte {offset} was unreadable; rewritten from {peer}",
    "DISK_CORRUPTS": "the disk of {node} keeps corrupting data: reads have healed {blocks} blocks "
    "within an hour",
    "NODE_FIT": "{node} is fit to serve {volume} again",
    "gives-way": "{node} hands {volume} over to {peer}: {cause}",
    "PEER_LEFT_BEHIND": "{node} continues without {peer} until its disk has recovered",
}


CODES = {
    "NODE_UNFIT": Code(
        event=(
            "warning",
            "This node cannot serve the volume well, for example because a disk hangs.",
        ),
        remedy="Run `replctl status VOL`, which names the fault and its remedy.",
    ),
    "GAVE_WAY": Code(
        event=("error", "This primary has a fault, and has handed the volume over to its peer."),
        remedy="Remove the cause that the message names. The node then rejoins as the secondary.",
    ),
    "PEER_LEFT_BEHIND": Code(
        event=("warning", "The primary continues without a peer whose disk is slow."),
        remedy="Look at the peer's disk with `iostat -x 1`, and replace it if it stays slow. The "
        "peer rejoins by itself when it has recovered.",
    ),
    "DISK_STUCK": Code(
        blocker="A disk operation on the node has taken longer than `disk_timeout_s`.",
        remedy="Read `dmesg` on that node, and thaw a frozen filesystem. If the node is still "
        "primary, follow `replctl status VOL` there. Whether a switch can work depends on its "
        "worker.",
    ),
    "DISK_ERRORS": Code(
        blocker="The node's backing or metadata file has failed its last probe.",
        remedy=Template("", _LOOK, "repair the disk or its filesystem"),
    ),
    "DISK_SLOW": Code(
        blocker="The node's disk keeps taking over a second for an operation.",
        remedy=Template("", _IOSTAT, "replace one that stays slow"),
    ),
    "SUPERVISOR_SILENT": Code(
        blocker="The main process of the node's daemon does not respond.",
        remedy=TEMPLATES["supervisor-silent"],
    ),
    "SECTOR_REPAIRED": Code(
        event=("warning", "An unreadable range was rewritten with the peer's data."),
        remedy="Check the disk with `smartctl`, and run `replctl verify VOL` to find more. "
        "Replace a disk that has such errors again and again.",
    ),
    "DISK_CORRUPTS": Code(
        event=("error", "Reads have healed many blocks of this node's replica within an hour."),
        problem="A node's disk keeps corrupting data.",
        remedy="Follow `replctl status VOL`: let the peer serve, heal the volume with "
        "`replctl verify VOL --heal`, and replace that disk. The warning ends when the volume "
        "restarts on that node.",
    ),
    "DISK_HAS_ROOM": Code(
        event=("info", "The local replica has free space again; waiting requests continue.")
    ),
    "NODE_FIT": Code(event=("info", "This node can serve the volume well again.")),
}
