"""The remedies for the codes of a node that is unfit to serve."""

from repl.api.remedies import NOTHING

REMEDIES = {
    "NODE_UNFIT": "Run `replctl status VOL`, which names the ailment and its remedy.",
    "NODE_FIT": NOTHING,
    "GAVE_WAY": "Remove the cause that the message names. The node then rejoins as the secondary.",
    "PEER_LEFT_BEHIND": "Look at the peer's disk with `iostat -x 1`, and replace it if it stays "
    "slow. The peer rejoins by itself when it has recovered.",
    "DISK_STUCK": "Read `dmesg` on that node, and thaw a frozen filesystem. If the node is still "
    "primary, move the volume with `replctl switch VOL`.",
    "DISK_ERRORS": "Read `dmesg` on that node, and repair the disk or its filesystem.",
    "DISK_SLOW": "Look at that node's disk with `iostat -x 1`, and replace it if it stays slow.",
    "SUPERVISOR_SILENT": "Restart `repld` on that node.",
}
