"""The files of the recipes fit together, with either engine. `tests/e2e/recipes/` runs them."""

import subprocess
from xml.etree import ElementTree

import pytest

from repl.cli.main import main
from tests.support.daemon import ROOT
from tests.support.lab_packages import with_packages
from tests.support.probes import no_network_namespaces

EXAMPLES = ROOT / "deploy/examples"
RECIPES = ("nas", "iscsi", "postgresql", "active-active")
VOTERS = [f"http://127.0.0.{number}:7791" for number in (1, 2, 3)]

#: Loads the files "$@" into a cluster's configuration in the folder `$0`. Then plans the cluster's
#: start, in which the witness gets no score, and the loss of alpha.
SIMULATION = f"""
set -eu
cd "$0"
cp -a /usr/lib/ocf/resource.d .
cp -a {ROOT}/deploy/pacemaker resource.d/repl
mount --bind resource.d /usr/lib/ocf/resource.d
cibadmin --empty | sed 's/<cib /&have-quorum="1" /' >cib.xml
export CIB_file=cib.xml
scores="attributes master-nas=10000 master-lun=10000 master-db=10000"
printf '%s\\n' "node 1: alpha $scores" "node 2: beta $scores" "node 3: witness" \\
    "property stonith-enabled=false" | cat - "$@" >all.crm
for unit in $(grep -Po 'systemd:\\K\\S+' all.crm); do
    test -e /lib/systemd/system/$unit.service
done
# Only a running systemd can describe its resources.
sed -i 's/systemd:[^ ]*/ocf:heartbeat:Dummy/' all.crm
crm configure load update all.crm
crm_resource --resource db-server --meta --delete-parameter target-role
crm_verify --xml-file cib.xml
crm_simulate -x cib.xml -S -u alpha -u beta -u witness -O up.xml
crm_simulate -x up.xml -S -d alpha -O down.xml
for state in up down; do CIB_file=$state.xml crm_mon --output-as=xml >$state.status; done
"""


@pytest.mark.parametrize("engine", ["etcd", "pacemaker"])
def test_config_check_accepts_all_recipes_on_one_node(engine, tmp_path):
    def install(source, name):
        text = source.read_text().replace("/srv/repl", str(tmp_path)).replace("PEER", "beta")
        (tmp_path / name).write_text(text)

    (tmp_path / "conf.d").mkdir()
    install(EXAMPLES / "alpha.toml", "repld.toml")
    endpoints = f"endpoints = {VOTERS}" if engine == "etcd" else ""
    (tmp_path / "conf.d/engine.toml").write_text(f'[failover]\nengine = "{engine}"\n{endpoints}')
    for recipe in RECIPES:
        for source in (EXAMPLES / recipe).glob("volume.toml"):
            install(source, f"conf.d/{recipe}.toml")
    assert main(["config", "check", str(tmp_path / "repld.toml")]) == 0


@pytest.mark.slow
def test_pacemaker_accepts_all_recipes_and_keeps_their_services_with_the_primaries(tmp_path):
    def places(state):
        """Return the nodes on which each volume is promoted, or has a service."""
        found = {}
        for resource in ElementTree.parse(tmp_path / f"{state}.status").iter("resource"):
            volume, _, service = resource.get("id").partition("-")
            if service or resource.get("role") == "Promoted":
                node = resource.find("node")
                found.setdefault(volume, set()).add(node is not None and node.get("name"))
        return found

    if no_network_namespaces():
        pytest.skip("this machine allows no namespaces")
    files = [EXAMPLES / recipe / "pacemaker.crm" for recipe in RECIPES]
    command = with_packages("bash", "-c", SIMULATION, tmp_path, *files)
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    up = places("up")
    assert (up["db"], up["lun"]) == ({"alpha"}, {"beta"})
    assert up["nas"] in ({"alpha"}, {"beta"})
    assert places("down") == {volume: {"beta"} for volume in ("nas", "lun", "db")}
