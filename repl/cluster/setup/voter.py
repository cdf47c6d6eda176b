"""The script that starts a machine's etcd voter.

It passes flags, because etcd turns its JSON gateway off when it reads a configuration file.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from shlex import quote

from repl.cluster.setup import files
from repl.cluster.setup.description import Cluster, Machine
from repl.messages.errors import ConfigInvalid

#: The first release with `--pre-vote`, and with the JSON gateway at /v3.
ETCD_VERSION_MIN = (3, 4)
#: etcd's own default. A longer timeout would gain nothing.
ELECTION_MS_MAX = 1000
HEARTBEATS_PER_ELECTION = 10

_SCRIPT = """\
#!/bin/sh
# Starts the etcd voter of {name}. `replctl cluster` writes this file.
set -eu
{address_check}
# A voter that starts empty a second time has forgotten its votes, and two such voters would found
# a second cluster.
members={members}
if [ -d {log} ]; then
    rm -f {permit}
    state=existing
elif [ -s {permit} ]; then
    members=$(cat {permit})
    state=existing
elif [ -e {permit} ]; then
    state={first_state}
else
    echo 'This voter has lost its data. Renew it:  replctl cluster replace {name} --dir DIR' >&2
    exit {lost_status}
fi
chmod 700 {data} {data}/member

# Some builds refuse these processors without the variable.
case $(uname -m) in
    aarch64) export ETCD_UNSUPPORTED_ARCH=arm64 ;;
    arm*) export ETCD_UNSUPPORTED_ARCH=arm ;;
    riscv64) export ETCD_UNSUPPORTED_ARCH=riscv64 ;;
esac
# A machine with several addresses may connect from one that its certificate does not name. The
# certificate itself is still verified. etcd 3.6 has renamed the setting, and exits if it finds both
# names. This is no flag, because an unknown flag is fatal.
#
# In 3.4 and 3.5, --trusted-ca-file alone makes etcd require a client's certificate. There,
# --client-cert-auth adds only logins by certificate, and a warning at each request of a node.
case $({etcd} --version) in
    *'etcd Version: 3.'[45].*) export ETCD_EXPERIMENTAL_PEER_SKIP_CLIENT_SAN_VERIFICATION=true ;;
    *) export ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION=true ETCD_CLIENT_CERT_AUTH=true ;;
esac

exec {etcd} \\
    --initial-cluster-state="$state" \\
    --initial-cluster="$members" \\
    {flags}
"""

#: /proc lists the machine's IPv4 addresses as text, and its IPv6 addresses as 32 digits.
_ADDRESS_CHECK = """
# A clone of this machine must not vote in its name. etcd fails by itself on an address that the
# machine lacks, unless the kernel lets it bind any.
if grep -qs 1 /proc/sys/net/{family}/ip_nonlocal_bind && ! {has_address}; then
    echo 'This machine lacks {address}, the address of its voter.' >&2
    exit 1
fi
"""


def _address_check(machine: Machine) -> str:
    if machine.is_on_loopback:
        return ""
    number = ipaddress.ip_address(machine.address)
    if number.version == 6:
        has_address = f"grep -q ^{number.packed.hex()} /proc/net/if_inet6"
    else:
        has_address = f"grep -B1 '/32 host LOCAL' /proc/net/fib_trie | grep -qwF {number}"
    family = f"ipv{number.version}"
    return _ADDRESS_CHECK.format(family=family, has_address=has_address, address=number)


def election_timeout_ms(lease_s: float) -> int:
    """Return a timeout with which two rounds of an election end before a takeover is due.

    The machine that dies may hold etcd's leader too. A round starts after one to two timeouts, and
    a split vote needs a second round.
    """
    takeover_ms = 1000 * (lease_s + min(1.0, lease_s))
    return min(ELECTION_MS_MAX, int(takeover_ms / 4))


def member_list(voters: Iterable[Machine]) -> str:
    """Return the value of etcd's `--initial-cluster`."""
    return ",".join(f"{each.name}={each.peer_url}" for each in voters)


def start_script(cluster: Cluster, machine: Machine, prefix: str = "", etcd: str = "etcd") -> str:
    """Return the script that starts a machine's voter. `prefix` goes before each absolute path."""
    certificate, key, authority = (
        f"{prefix}/{name}" for name in files.tls_names(files.VOTER_TLS, machine.name)
    )
    election_ms = election_timeout_ms(cluster.lease_s)
    flags = {
        "name": machine.name,
        "data-dir": f"{prefix}/{files.VOTER_DATA}",
        "listen-client-urls": machine.client_url,
        "advertise-client-urls": machine.client_url,
        "listen-peer-urls": machine.peer_url,
        "initial-advertise-peer-urls": machine.peer_url,
        "initial-cluster-token": cluster.token,
        "heartbeat-interval": election_ms // HEARTBEATS_PER_ELECTION,
        "election-timeout": election_ms,
        # A voter that returns must not depose a working leader.
        "pre-vote": "true",
        "auto-compaction-mode": "revision",
        "auto-compaction-retention": 1000,
        "snapshot-count": 10000,
        "logger": "zap",
        "log-outputs": "stderr",
        # At the default level, each compaction and each snapshot logs several lines.
        "log-level": "warn",
        "peer-client-cert-auth": "true",
    }
    for side in ("", "peer-"):
        flags |= {
            f"{side}cert-file": certificate,
            f"{side}key-file": key,
            f"{side}trusted-ca-file": authority,
        }
    return _SCRIPT.format(
        name=machine.name,
        address_check=_address_check(machine),
        data=quote(f"{prefix}/{files.VOTER_DATA}"),
        log=quote(f"{prefix}/{files.VOTER_LOG}"),
        permit=quote(f"{prefix}/{files.VOTER_PERMIT}"),
        members=quote(member_list(cluster.voters)),
        first_state="new" if machine.is_founder else "existing",
        lost_status=ConfigInvalid.exit_status,
        etcd=quote(etcd),
        flags=" \\\n    ".join(quote(f"--{flag}={value}") for flag, value in flags.items()),
    )
