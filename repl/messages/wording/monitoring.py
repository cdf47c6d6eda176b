"""The hook, events on redundancy, the log, the watchdog, the web page and `replctl report`."""

from repl.messages.wording import Code

CODES = {
    "HOOK_FAILED": Code(
        event=("warning", "The `[hook]` command failed, or was killed after its time limit."),
        remedy="Run the `[hook]` command by hand with `REPL_EVENT` and `REPL_TEXT` set, and "
        "correct it. If it is only slow, raise `[hook] timeout_s`. The run is not repeated.",
    ),
    "HOOK_OVERLOADED": Code(
        event=("warning", "Too many events wait for the hook, so it misses some."),
        remedy="Make the `[hook]` command quicker, or select fewer events with `severity` and "
        "`events`. `replctl events` still lists every event.",
    ),
    "REPLICA_MISSING": Code(
        event=("warning", "One of three replicas has been out of sync for 10 s. Two are in sync."),
        remedy="`replctl list VOL` names the replica that is missing, and the next step. A node "
        "that returns is resynced by itself.",
    ),
    "ONE_COPY_LEFT": Code(
        event=("error", "For 10 s, only one of three replicas has been in sync."),
        remedy="Bring one of the other two nodes back, and do not stop the primary. `replctl list "
        "VOL` gives the next step.",
    ),
    "REPLICAS_IN_SYNC": Code(
        event=("info", "All replicas are in sync again, after one of three was missing.")
    ),
    "REPLICA_UNSTABLE": Code(
        event=("warning", "A replica has dropped out at least three times within a day."),
        remedy="Check that node and its link. After the repair, run `replctl connect VOL` on the "
        "node that reports it. In a cluster with a spare node, the replica moves there once its "
        "absences add up to `replace_after`.",
    ),
    "REPLICA_SLOW": Code(
        problem="Writes or flushes take seconds, and wait for another replica or the link to it.",
        remedy="Check that node's disk, and the speed and load of the link. To do without that "
        "node, run `replctl move VOL --from NODE`, or `replctl disconnect VOL` on it.",
    ),
    "LOG_LINES_LOST": Code(
        event=("warning", "The log cannot be written, so the daemon drops its log messages."),
        remedy="Find what should read the daemon's stderr: `systemctl status systemd-journald`, a "
        "pipe's reader, or the disk of a log file. The volumes are not affected, and `replctl "
        "events` still lists every event.",
    ),
    "WATCHDOG_UNUSABLE": Code(
        event=("warning", "The hardware watchdog cannot be opened, fed or stopped."),
        remedy="If the device is missing, load its driver, or `softdog`. If another program has "
        "it open, such as systemd with `RuntimeWatchdogSec=`, give `repld` another watchdog. If "
        "it cannot be stopped, load its driver with `nowayout=0`. The daemon tries again every 5 "
        "s.",
    ),
    "WATCHDOG_STARVED": Code(
        event=("error", "This node cannot stop using a volume; the watchdog will reset it."),
        remedy="Let the reset happen, because the peer may run the same services. Or end the "
        "service or mount that `replctl status` names. Removing `[watchdog]` and running `replctl "
        "config reload` also calls the reset off.",
    ),
    "WEB_CROWDED": Code(
        event=(
            "warning",
            "The web page has too many visitors or requests. Emitted at most once a minute.",
        ),
        remedy="Close pages that are not needed. `ss -tnp` shows where the connections come from. "
        "For a large audience, use the Grafana dashboard.",
    ),
    "REPORT_FILE": Code(
        error="The archive of `replctl report` cannot be written, or exists already.",
        remedy="Give `replctl report` a file that does not exist, on a disk with free space.",
    ),
    "WATCHDOG_CALLED_OFF": Code(event=("info", "The reset by the watchdog is no longer due.")),
}
