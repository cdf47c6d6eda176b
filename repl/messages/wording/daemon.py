"""Remedies: the daemon, its configuration, its workers and the command line."""

from repl.messages.wording import NOTHING

REMEDIES = {
    "UNEXPECTED": "Read the log with `journalctl --unit repld`. If it shows a traceback, that is "
    "a bug: report it with the archive of `replctl report`.",
    "USAGE": "Run the command with `--help` to see its form.",
    "DAEMON_UNREACHABLE": "Check `systemctl status repld`. If the daemon has another "
    "`[node] control`, give that path with `--socket` or `$REPL_SOCKET`. A witness runs no repld.",
    "NO_SUCH_VOLUME": "`replctl status` lists the volumes. After you add one to the "
    "configuration, run `replctl config reload`.",
    "NO_SUCH_PEER": "Use a name that `replctl status VOL` shows.",
    "WORKER_SILENT": "Wait: the daemon restarts a worker that stays silent for "
    "`worker_timeout_s`. If it recurs, look for a hanging disk or a lack of memory in `dmesg`.",
    "WORKER_ENDED": "The daemon restarts the worker. If it recurs, read the cause in "
    "`journalctl --unit repld`.",
    "VOLUME_STOPPED": "Run `replctl volume start VOL`. Under Pacemaker, start its resource.",
    "VOLUME_NOT_OPENED": "`replctl status VOL` shows the cause and the next step.",
    "TIMED_OUT": "The operation may still complete. Check `replctl status VOL` before you repeat "
    "it.",
    "NOT_CONFIRMED": "Run the command on a terminal and type the volume's name. In a script, add "
    "the option that the message shows.",
    "CONFIG_INVALID": "`replctl config check FILE` names each mistake with its file and key. "
    "Correct them, and try again.",
    "CONFIG_UNREADABLE": "Check the path, and that this user may read the file and `conf.d`.",
    "PERMISSION": "Run the command as root. To let other users read the status, set "
    "`[node] status_group`.",
    "ADDRESS_IN_USE": "Find the other process with `ss -lnp` and stop it, or configure another "
    "address.",
    "ADDRESS_WAITING": "Give the machine that address, or correct it in the configuration. "
    "`ip address` shows those that it has.",
    "STATE_DIR_IN_USE": "Stop the other repld, or give this one a `[node] state_dir` of its own.",
    "CALLER_GONE": "Check `replctl status`, and repeat the command if it is still needed.",
    "NO_REPLICA_HERE": "Run the command on one of the nodes that the error names.",
    "NODE_UNREACHABLE": "Check that repld runs on that node, in this release, and that its "
    "`[node] listen` can be reached.",
    "NODE_REFUSES": "Give both nodes a `[cluster]` table, and certificates of the same CA. "
    "`replctl list` must show both.",
    "NODE_SILENT": "Check `replctl status` on that node, and repeat the command if it is still "
    "needed.",
    "SHUTTING_DOWN": "Run the command again when the daemon has started.",
    "EVENTS_FOLLOWERS": "End a `replctl events --follow` that is no longer needed.",
    "EVENTS_LOST": "Read the stream faster. `journalctl --unit repld` may have the missing events.",
    "ALREADY": NOTHING,
    "TLS_FILE_EXISTS": "Name an empty directory, or move the file away if it is no longer in use.",
    "TLS_PROXY_ENDED": "The clients must reconnect. If it recurs, read the cause in "
    "`journalctl --unit repld`.",
    "CLIENT_REFUSED": "The text gives the reason. Connect the client to the primary, or correct "
    "its export name or certificate.",
}
