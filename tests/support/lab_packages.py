"""Debian's cluster stack and servers, as if installed, inside a mount namespace only.

Set-up unpacks them into .cache (`deploy/setup/fetch-services.sh`), so no service runs on the host.
A `LabMachine(packages=True)` has them. Any other command gets them from `with_packages`.
"""

from tests.support.daemon import ROOT

PACKAGES = (ROOT / ".cache/services/root").resolve()

#: A shell function that does what dpkg would. `$1` is `PACKAGES`, and `$2` a folder with further
#: files for /usr. /etc, /run, /var/lib and /var/log must be private and writable. /usr is covered
#: piece by piece, since the project may lie in it.
INSTALL = """
install_packages() {
    [ -d "$1" ] || { echo "$1 is missing: run make setup"; exit 1; }
    for part in bin sbin lib libexec share; do
        mkdir -p "$2/$part"
        mount -t overlay -o "ro,lowerdir=$2/$part:$1/usr/$part:/usr/$part" packages "/usr/$part"
    done
    # Pacemaker reboots the machine through this file when it panics.
    [ ! -e /proc/sysrq-trigger ] || mount --bind /dev/null /proc/sysrq-trigger
    mount -t tmpfs -o mode=1777 none /dev/shm
    if [ ! -e /var/lib/packages-installed ]; then
        cp -an "$1/etc/." /etc
        cp -an "$1/var/lib" "$1/var/log" /var
        id=64100
        for account in hacluster:haclient postgres:postgres _rpc:_rpc statd:statd; do
            user=${account%:*} group=${account#*:} id=$((id + 1))
            grep -q "^$group:" /etc/group || echo "$group:x:$id:" >>/etc/group
            gid=$(grep "^$group:" /etc/group | cut -d: -f3)
            grep -q "^$user:" /etc/passwd || echo "$user:*:$id:$gid::/:/bin/sh" >>/etc/passwd
        done
        mkdir -p /var/lib/pacemaker/{blackbox,cib,cores,pengine} /var/lib/corosync
        mkdir -p /var/log/{pacemaker,corosync,crmsh} /etc/corosync
        chown -R hacluster:haclient /var/lib/pacemaker /var/log/pacemaker
        touch /var/lib/packages-installed
    fi
    mkdir -p /run/lock /run/resource-agents
    install -d -o hacluster -g haclient -m 750 /run/crm
}
"""

#: `$0` is `PACKAGES`. The private folders lie in memory, and end with the command.
_ALONE = f"""
set -eu
{INSTALL}
mount -t tmpfs -o mode=755 none /run
mkdir /run/etc
cp -a /etc/. /run/etc 2>/dev/null || true
mount --bind /run/etc /etc
for folder in /var/lib /var/log; do mount -t tmpfs -o mode=755 none "$folder"; done
install_packages "$0" /run/usr
export PATH="$PATH:/usr/sbin"
exec "$@"
"""


def with_packages(*command):
    """Return `command` wrapped so that it sees the packages, and an empty /run and /var/lib."""
    return ["unshare", "--mount", "--ipc", "bash", "-c", _ALONE, str(PACKAGES), *map(str, command)]
