"""The `replctl cluster` commands, which set up the machines and their voters."""

from repl.messages.wording import Code

CODES = {
    "CLUSTER_EXISTS": Code(
        error="The directory for a new cluster is not empty.",
        remedy="Name a new directory. Keep the existing one if a cluster was made from it.",
    ),
    "CLUSTER_DIRECTORY": Code(
        error="The directory holds no cluster, or its files are damaged.",
        remedy="Give `--dir` the directory that `replctl cluster init` wrote, or restore it from "
        "a backup.",
    ),
    "CLUSTER_BUNDLE": Code(
        error="The bundle is unreadable or damaged, or its certificates are not valid now.",
        remedy="Copy the bundle again from the cluster's directory, and check this machine's "
        "clock.",
    ),
    "CLUSTER_WRONG_MACHINE": Code(
        error="This machine does not have the address that the bundle is for.",
        remedy="Join with this machine's own bundle. If its address has changed, run `replctl "
        "cluster replace NAME=IP`.",
    ),
    "CLUSTER_NOT_CLONED": Code(
        error="The machine is not known to be a clone, so `cluster join --cloned` leaves it alone.",
        remedy="Run it on the clone. `replctl status` there says that the machine is not the node.",
    ),
    "CLUSTER_CONFLICT": Code(
        error="The installed files or the running voters do not match the cluster.",
        remedy="The message names the difference. If the bundle is right, join with `--overwrite`.",
    ),
    "CLUSTER_ETCD_TOO_OLD": Code(
        error="The machine's etcd is older than 3.4, or than the other voters'.",
        remedy="Install the version of etcd that the message names, and join again.",
    ),
    "CLUSTER_VOTER_LOST": Code(
        error="The machine's voter has lost its data, and needs a new bundle.",
        remedy="Run `replctl cluster replace NAME` in the cluster's directory, and join with the "
        "new bundle.",
    ),
    "CLUSTER_MACHINE_ALIVE": Code(
        error="The voter of the machine that is to be replaced still answers.",
        remedy="Check the name. To replace that machine anyway, first run `systemctl stop "
        "repl-voter` on it.",
    ),
    "CLUSTER_VOTE_UNFINISHED": Code(
        error="The voter that is to get a vote does not run, or falls behind.",
        remedy="Start the voter, or open port 7792 between the voters. Then repeat `replctl "
        "cluster vote`.",
    ),
    "CLUSTER_BUSY": Code(
        error="Another cluster command is working in the same directory.",
        remedy="Run the command again when the other one has ended.",
    ),
    "CLUSTER_FILE": Code(
        error="A cluster command cannot read or write a file.",
        remedy="Check the permissions and the free space of the path in the message.",
    ),
    "CLUSTER_START_FAILED": Code(
        error="A unit could not be enabled, started or stopped, or does not work once started.",
        remedy="Read the cause in `journalctl --unit UNIT`, remove it, and join again.",
    ),
}
