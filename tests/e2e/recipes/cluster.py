"""A cluster without volumes, on which a test follows a recipe's page with its example files.

A comment before a fence of the page says where its commands run:

    <!-- recipe: both -->            on beta, then on alpha
    <!-- recipe: alpha -->
    <!-- recipe: primary -->         on the primary of the recipe's volume
    <!-- recipe: serving -->         the same, when its services run
    <!-- recipe: client -->          on the witness, when the services run
    <!-- recipe: alpha, again -->    `follow(again=True)` runs only these

A fence under the heading "With etcd" or "With Pacemaker" applies only to that engine. `apt` does
nothing, because the machines have the packages.
"""

import contextlib
import json
import re
import shutil
import tomllib

import pytest

from tests.e2e.readme_blocks import NODES
from tests.e2e.site import Site, blank_site
from tests.support.daemon import ROOT, wait_for
from tests.support.lab_pacemaker import PacemakerLab
from tests.support.probes import no_network_namespaces

EXAMPLES = ROOT / "deploy/examples"
_STEP = re.compile(
    r"^#+ ([^\n]+)$|^<!-- recipe: (\w+)(, again)? -->\n```sh\n(.*?)^```$", re.M | re.S
)


def steps_of(recipe, engine):
    """Yield the place, whether it is marked `again`, and the script of each step."""
    page, heading = (ROOT / f"docs/recipes/{recipe}.md").read_text(), ""
    found = _STEP.findall(page)
    assert sum(bool(place) for _, place, _, _ in found) == page.count("<!--")
    for title, place, again, script in found:
        heading = title or heading
        if place and (heading == f"With {engine}" or not heading.startswith("With ")):
            yield place, bool(again), script


class Cluster:
    """Two nodes, and a witness that is the client too."""

    engine: str
    #: The machines that can hold data.
    nodes = NODES

    def __init__(self, site, cleanups):
        self.site, self.cleanups = site, cleanups
        self.client = site.machines["witness"]
        for name, machine in site.machines.items():
            # The host's own database, if it has one.
            shutil.rmtree(machine.folder / "etc/postgresql", ignore_errors=True)
            # The package's own scripts would make these two.
            site.run(name, "install -D {/usr/share,/etc}/postgresql-common/createcluster.conf")
            site.run(name, "install -d -g postgres -m 1775 /var/log/postgresql")
            site.run(name, "printf '10.0.0.1 alpha\\n10.0.0.2 beta\\n' >>/etc/hosts")

    def follow(self, recipe, *, again=False):
        """Follow a recipe's page."""
        table = EXAMPLES / recipe / "volume.toml"
        (volume,) = tomllib.loads(table.read_text())["volumes"] if table.exists() else [""]
        for place, is_repeated, script in steps_of(recipe, self.engine):
            for name in self._names(place, volume) if is_repeated or not again else ():
                peer = NODES[name == NODES[0]]
                self.site.run(name, f"apt() {{ :; }}; peer={peer}; cd {table.parent}\n{script}")

    def _names(self, place, volume):
        if place == "primary":
            return [self.primary(volume).name]
        if place in ("serving", "client"):
            server = self.serving(volume)
            return [(server if place == "serving" else self.client).name]
        return {"both": self.nodes[::-1], "alpha": ["alpha"]}[place]

    def _find(self, volume, fits, what):
        def find():
            for machine in (self.site.machines[name] for name in self.nodes):
                if machine.is_on:
                    ask = (self.site.folder / "venv/replctl", "--json", "status")
                    status = json.loads(machine.call(*ask).stdout)
                    if any(v["name"] == volume and fits(machine, v) for v in status["volumes"]):
                        return machine
            return None

        return wait_for(find, what=f"a node {what} {volume}")

    def primary(self, volume):
        return self._find(volume, lambda _, status: status["serving"], "serves")

    def serving(self, volume):
        """Return the machine on which all services of the volume run."""
        return self._find(volume, self._runs_services, "runs the services of")

    def _runs_services(self, machine, status):
        raise NotImplementedError

    def wait_ready(self):
        """Wait until a failover of each volume would work."""
        self.site.wait_ready()

    def power_off(self, machine):
        machine.power_off()

    def boot(self, machine):
        self.site.boot(machine.name)


class EtcdCluster(Cluster):
    """The cluster of docs/getting-started.md."""

    engine = "etcd"

    @classmethod
    @contextlib.contextmanager
    def make(cls):
        with blank_site(packages=True) as site, contextlib.ExitStack() as cleanups:
            site.run(
                "alpha",
                """replctl cluster init c alpha=10.0.0.1 beta=10.0.0.2 witness=10.0.0.3
                replctl cluster join c/alpha.tgz
                ssh 10.0.0.2 replctl cluster join - <c/beta.tgz
                ssh 10.0.0.3 replctl cluster join - <c/witness.tgz""",
            )
            yield cls(site, cleanups)

    def _runs_services(self, machine, status):
        return (status["services"] or {}).get("state") == "running"


class _LabWithUnits(PacemakerLab):
    """A lab that leaves `repld` to the machines' own units."""

    nodes = ()
    site = None

    def _on_booted(self, machine):
        self.site.start_init(machine.name)
        super()._on_booted(machine)


class PacemakerCluster(Cluster):
    """Two nodes with `engine = "pacemaker"`, in a Pacemaker cluster of three with fencing."""

    engine = "Pacemaker"

    @classmethod
    @contextlib.contextmanager
    def make(cls):
        if no_network_namespaces():
            pytest.skip("this machine allows no namespaces")
        with _LabWithUnits.make() as lab, contextlib.ExitStack() as cleanups:
            lab.site = site = Site(lab.folder, lab.switch, lab.machines)
            cleanups.callback(site.print_logs)
            lab.start_cluster(daemons=False)
            site.run(
                "alpha",
                """replctl cluster init c alpha=10.0.0.1 beta=10.0.0.2
                replctl cluster join c/alpha.tgz
                ssh 10.0.0.2 replctl cluster join - <c/beta.tgz""",
            )
            for name in NODES:
                engine = '[failover]\nengine = "pacemaker"\n'
                site.machines[name].write_file("/etc/repl/conf.d/failover.toml", engine)
                site.run(name, "systemctl restart repld")
            cluster = cls(site, cleanups)
            cluster.lab = lab
            yield cluster

    def _runs_services(self, machine, status):
        return self.lab.roles(f"{status['name']}-ip").get(machine.name) == "Started"

    def wait_ready(self):
        super().wait_ready()
        self.lab.wait_idle()

    def power_off(self, machine):
        self.lab.power_off(machine)

    def boot(self, machine):
        self.lab.boot(machine)
        # The stand-in for systemd boots only this project's units.
        link = "/etc/systemd/system/multi-user.target.wants/tgt.service"
        self.site.run(machine.name, f"[ ! -L {link} ] || systemctl start tgt")
