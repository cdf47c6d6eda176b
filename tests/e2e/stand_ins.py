"""`systemctl` and `ssh` for machines made of namespaces, which have neither systemd nor sshd.

    stand_ins.py systemctl VERB [--now] UNIT...   runs the installed units' own Exec lines
    stand_ins.py ssh ADDRESS WORD...              runs a command on the machine with that address
    stand_ins.py init ADDRESS                     starts the enabled units, then serves `ssh`

A unit's sandbox and its restarts are not imitated. `ssh` uses sockets beside this file's copy.
"""

import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

UNITS, STATE = Path("/etc/systemd/system"), Path("/run/systemd/system")
SYSTEMD_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"
DEADLINE_S = 60.0


def settings(unit, key):
    text = (UNITS / unit).read_text().replace("%n", unit)
    return re.findall(rf"^{key}=(.*)$", text, re.MULTILINE)


def main_pid(unit):
    try:
        pid = int((STATE / unit).read_text())
        return pid if Path(f"/proc/{pid}/cmdline").read_bytes() else None
    except OSError:
        return None


def start(unit):
    if main_pid(unit):
        return
    for key, parent in (("StateDirectory", "/var/lib"), ("RuntimeDirectory", "/run")):
        for name in settings(unit, key):
            Path(parent, name).mkdir(exist_ok=True)
    (command,) = settings(unit, "ExecStart")
    with socket.socket(type=socket.SOCK_DGRAM, family=socket.AF_UNIX) as notices:
        notices.bind(f"{STATE}/{unit}.{os.getpid()}")
        notices.settimeout(DEADLINE_S)
        is_notifying = settings(unit, "Type") == ["notify"]
        variables = {"NOTIFY_SOCKET": notices.getsockname()} if is_notifying else {}
        with open(f"/var/log/{unit}.log", "ab") as log:
            process = subprocess.Popen(
                shlex.split(command),
                env={"PATH": SYSTEMD_PATH, **variables},
                cwd="/",
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        (STATE / unit).write_text(str(process.pid))
        while is_notifying and b"READY=1" not in notices.recv(4096):
            pass


def stop(unit):
    if not (pid := main_pid(unit)):
        return
    for command in settings(unit, "ExecStop"):
        subprocess.run(shlex.split(command.lstrip("-+")), check=not command.startswith("-"))
    os.kill(pid, signal.SIGTERM)
    deadline_s = time.monotonic() + DEADLINE_S
    while main_pid(unit):
        assert time.monotonic() < deadline_s, f"{unit} does not stop"
        time.sleep(0.05)


def systemctl(verb, *arguments):
    units = [name.removesuffix(".service") + ".service" for name in arguments if name != "--now"]
    if verb in ("enable", "disable"):
        # With --root the real program only changes links, here in the machine's own /etc.
        subprocess.run(["/usr/bin/systemctl", "--root=/", verb, *units], check=True)
        units = units if "--now" in arguments else []
    actions = {"start": [start], "enable": [start], "stop": [stop], "disable": [stop]}
    actions |= {"restart": [stop, start], "daemon-reload": []}
    for action in actions[verb]:
        for unit in units:
            action(unit)


def ssh(address, *words):
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(Path(__file__).with_name(address)))
        socket.send_fds(connection, [" ".join(words).encode()], [0, 1, 2])
        sys.exit(int(connection.recv(16)))


def init(address):
    STATE.mkdir(parents=True)
    for link in sorted(UNITS.glob("multi-user.target.wants/repl*.service")):
        start(link.name)
    path = Path(__file__).with_name(address)
    path.unlink(missing_ok=True)
    listener = socket.create_server(str(path), family=socket.AF_UNIX)
    print("up", flush=True)
    while True:
        with listener.accept()[0] as connection:
            command, streams, _, _ = socket.recv_fds(connection, 4096, 3)
            named = dict(zip(("stdin", "stdout", "stderr"), streams, strict=True))
            status = subprocess.call(command.decode(), shell=True, **named)
            for stream in streams:
                os.close(stream)
            connection.send(str(status).encode())


if __name__ == "__main__":
    {"systemctl": systemctl, "ssh": ssh, "init": init}[sys.argv[1]](*sys.argv[2:])
