"""The daemon, its configuration, its workers and the command line."""

from repl.messages.wording import NOTHING, Code

CODES = {
    "UNEXPECTED": Code(
        error="An unforeseen failure; the log has the details.",
        remedy="Read the log with `journalctl --unit repld`. If it shows a traceback, that is a "
        "bug: report it with the archive of `replctl report`.",
    ),
    "USAGE": Code(
        error="The command's arguments are invalid.",
        remedy="Run the command with `--help` to see its form.",
    ),
    "DAEMON_UNREACHABLE": Code(
        error="No repld responds on the control socket.",
        remedy="Check `systemctl status repld`. If the daemon has another `[node] control`, give "
        "that path with `--socket` or `$REPL_SOCKET`. A witness runs no repld.",
    ),
    "NO_SUCH_VOLUME": Code(
        error="This node's configuration has no volume of that name.",
        remedy="`replctl status` lists this node's volumes, and `replctl list` the cluster's. "
        "After you add one to the files, run `replctl config reload`.",
    ),
    "NO_SUCH_PEER": Code(
        error="The volume has no peer of that name.",
        remedy="Use a name that `replctl status VOL` shows.",
    ),
    "WORKER_SILENT": Code(
        error="The volume's worker process does not respond, or is being restarted.",
        event=("warning", "A volume's worker process does not respond."),
        remedy="Wait: the daemon restarts a worker that stays silent for `worker_timeout_s`. If "
        "it recurs, look for a hanging disk or a lack of memory in `dmesg`. A worker that waits "
        "for a disk restarts only when the disk answers, so follow `replctl status VOL` then.",
    ),
    "WORKER_ENDED": Code(
        event=("error", "A volume's worker process ended unexpectedly and is restarted."),
        remedy="The daemon restarts the worker. If it recurs, read the cause in `journalctl "
        "--unit repld`.",
    ),
    "VOLUME_STOPPED": Code(
        error="The volume is stopped on this node.",
        event=("info", "Pacemaker or an operator stopped a volume."),
        remedy="Run `replctl volume start VOL`. Under Pacemaker, start its resource.",
    ),
    "VOLUME_NOT_OPENED": Code(
        event=("error", "A volume could not be opened; the field `error` has the code."),
        remedy="`replctl status VOL` shows the cause and the next step.",
    ),
    "TIMED_OUT": Code(
        error="The command or the awaited state did not complete in time.",
        remedy="The operation may still complete. Check `replctl status VOL` before you repeat it.",
    ),
    "NOT_CONFIRMED": Code(
        error="The command needs a confirmation that was not given.",
        remedy="Run the command on a terminal and type the volume's name. In a script, add the "
        "option that the message shows.",
    ),
    "CONFIG_INVALID": Code(
        error="The configuration cannot be used; nothing was started or changed.",
        remedy="`replctl config check FILE` names each mistake with its file and key. Correct "
        "them, and try again.",
    ),
    "CONFIG_UNREADABLE": Code(
        error="The configuration file cannot be read.",
        remedy="Check the path, and that this user may read the file and `conf.d`.",
    ),
    "PERMISSION": Code(
        error="This user lacks the permission.",
        remedy="Run the command as root. To let other users read the status, set `[node] "
        "status_group`.",
    ),
    "ADDRESS_IN_USE": Code(
        error="Another process listens on the address or socket.",
        remedy="Find the other process with `ss -lnp` and stop it, or configure another address.",
    ),
    "ADDRESS_WAITING": Code(
        error="The daemon starts no volume until this machine has the node's IP address.",
        event=("warning", "The daemon cannot listen on a TCP address, and keeps trying."),
        remedy="Give the machine that address, or correct it in the configuration. `ip address` "
        "shows those that it has.",
    ),
    "STATE_DIR_IN_USE": Code(
        error="Another repld uses this state directory.",
        remedy="Stop the other repld, or give this one a `[node] state_dir` of its own.",
    ),
    "STATE_DIR_NOT_MOUNTED": Code(
        error="The state directory is empty, and `/etc/fstab` lists a filesystem for it that is "
        "not mounted.",
        remedy="Unlock and mount that disk, and start repld again. If the disk is gone for good, "
        "mount a new one, or remove its line from `/etc/fstab`.",
    ),
    "CALLER_GONE": Code(
        error="The command was not run, because the program that sent it may have stopped waiting "
        "for the result.",
        remedy="Check `replctl status`, and repeat the command if it is still needed.",
    ),
    "NO_REPLICA_HERE": Code(
        error="The command concerns this node's replica, and the node has none.",
        remedy="Run the command on one of the nodes that the error names.",
    ),
    "NODE_UNREACHABLE": Code(
        error="Another node cannot be reached, so the command was not run there.",
        remedy="Check that repld runs on that node, in this release, and that its `[node] listen` "
        "can be reached.",
    ),
    "NODE_REFUSES": Code(
        error="Another node does not accept commands from this one, so the command was not run "
        "there.",
        remedy="Give both nodes a `[cluster]` table, and certificates of the same CA. `replctl "
        "list` must show both.",
    ),
    "NODE_SILENT": Code(
        error="Another node got the command and has not answered. It may have run it.",
        remedy="Check `replctl status` on that node, and repeat the command if it is still needed.",
    ),
    "SHUTTING_DOWN": Code(
        error="The daemon is stopping.", remedy="Run the command again when the daemon has started."
    ),
    "EVENTS_FOLLOWERS": Code(
        error="The limit on clients that follow the events is reached.",
        remedy="End a `replctl events --follow` that is no longer needed.",
    ),
    "EVENTS_LOST": Code(
        event=("warning", "A gap in the stream: events that this client will not receive."),
        remedy="Read the stream faster. `journalctl --unit repld` may have the missing events.",
    ),
    "ALREADY": Code(error="The volume is already in the requested state.", remedy=NOTHING),
    "TLS_FILE_EXISTS": Code(
        error="A certificate or key already exists, and is not overwritten.",
        remedy="Name an empty directory, or move the file away if it is no longer in use.",
    ),
    "TLS_PROXY_ENDED": Code(
        event=("warning", "A TLS proxy process died, disconnecting its NBD clients."),
        remedy="The clients must reconnect. If it recurs, read the cause in `journalctl --unit "
        "repld`.",
    ),
    "CLIENT_REFUSED": Code(
        event=("warning", "An NBD client was refused."),
        remedy="The text gives the reason. Connect the client to the primary, or correct its "
        "export name or certificate.",
    ),
    "DAEMON_STARTED": Code(event=("info", "The daemon is up.")),
    "DAEMON_STOPPED": Code(event=("info", "The daemon was stopped cleanly.")),
    "ADDRESS_READY": Code(
        event=("info", "The daemon listens on a host name, or on an address it waited for.")
    ),
    "VOLUME_STARTED": Code(
        event=("info", "Pacemaker or an operator started a volume that was stopped.")
    ),
    "WORKER_STARTED": Code(
        event=("info", "A volume's worker process is up and has reported its status.")
    ),
    "CLIENTS_CHANGED": Code(
        event=("info", "NBD clients connected or disconnected. At most one event in 5 s.")
    ),
}
