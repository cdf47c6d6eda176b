"""Moving a vote between real etcd voters, and what an idle cluster logs."""

import asyncio
import shutil

import pytest

from repl.api.cluster_commands import NodeDrain
from repl.cluster.catalogue.model.reports import NodeReport
from repl.cluster.etcd.catalogue import EtcdCatalogue
from repl.cluster.etcd.client import EtcdClient
from repl.cluster.setup import files, host, membership, vote, witness
from repl.cluster.setup.description import VOTER_PEER_PORT, Machine
from repl.system.tls.files import TlsFiles
from tests.e2e.cluster.trial import NAMES
from tests.e2e.readme_blocks import MACHINES
from tests.e2e.site import blank_site
from tests.support.cluster import cluster, contents, done, refusal
from tests.support.daemon import wait_for

pytestmark = pytest.mark.slow


class Killed(BaseException):
    """Ends a command as a SIGKILL would: no handler of the product catches it."""


@pytest.fixture
def five(trial):
    """A trial whose directory also has gamma and delta. Nothing has joined."""
    added = {"gamma": trial.spare_address, "delta": trial.fifth_address}
    for name, address in added.items():
        done("add", f"{name}={address}", "--dir", trial.directory)
    trial.address = dict(zip(NAMES, trial.addresses, strict=True)) | added
    return trial


def join_voters(five):
    for name in five.address:
        five.join(name, daemon=False)
    five.wait_voters(five.addresses)


def voting(five, name, leaving):
    return "vote", "--from", leaving, "--root", five.folder / name


def move(five, name, leaving):
    """Run the command, and start the voter when it says so. Return its last result."""
    result = cluster(*voting(five, name, leaving))
    if result.get("error", {}).get("code") == "CLUSTER_VOTE_UNFINISHED":
        five.start_advised(name, result["error"]["next"])
        wait_for(lambda: host.is_listening(five.address[name], VOTER_PEER_PORT))
        result = cluster(*voting(five, name, leaving))
    assert "error" not in result, result
    return result


def wait_followed(five, node, voters):
    def is_following():
        used = five.status(node)["voters"]
        assert sorted(each["name"] for each in used if each["usable"]) == sorted(voters), used
        return len(used) == len(voters)

    five.wait_ready()
    wait_for(is_following, what=f"{node} uses {voters}")


@pytest.mark.parametrize("is_dead", [True, False])
def test_move_that_is_killed_after_every_change_is_finished_by_repeating_it(
    five, monkeypatch, is_dead
):
    join_voters(five)
    if is_dead:
        five.kill("witness")
    post, write, done_once = EtcdClient.post, files.write, []

    def kill_after(change):
        if change not in done_once:
            done_once.append(change)
            raise Killed

    async def posting(client, endpoint, path, *rest):
        answer = await post(client, endpoint, path, *rest)
        if (verb := path.rpartition("/")[2]) in ("txn", "add", "promote", "remove"):
            kill_after(verb)
        return answer

    def writing(path, *rest):
        write(path, *rest)
        kill_after(path.name)

    monkeypatch.setattr(EtcdClient, "post", posting)
    monkeypatch.setattr(files, "write", writing)
    for _ in range(7):
        with pytest.raises(Killed):
            move(five, "gamma", "witness")
        five.wait_voters(five.addresses[:2])
    calls = [each for each in done_once if each in ("add", "promote", "remove")]
    assert calls == (["remove", "add", "promote"] if is_dead else ["add", "promote", "remove"])
    assert move(five, "gamma", "witness")["voters"] == ["alpha", "beta", "gamma"]
    if not is_dead:
        # The unit does not restart a voter that ends with this status.
        for _ in range(2):
            status = five.wait_exit("witness", "voter")
            assert f"RestartPreventExitStatus={status}\n" in files.shipped_unit(files.VOTER_UNIT)
            five.start("witness", "voter")
    five.kill("alpha")
    five.wait_voters([five.address["beta"], five.address["gamma"]])


def test_move_is_refused_or_taken_over_without_harm(five, monkeypatch):
    join_voters(five)
    before = contents(five.folder / "gamma")
    for name, leaving in (("gamma", "nosuch"), ("gamma", "delta"), ("alpha", "beta")):
        assert refusal(*voting(five, name, leaving)) == "CLUSTER_CONFLICT"
    assert refusal(*voting(five, "alpha", "alpha")) == "CLUSTER_CONFLICT"
    assert refusal(*voting(five, "bin", "alpha")) == "CLUSTER_CONFLICT"
    with monkeypatch.context() as patch:
        patch.setattr(membership, "CHANGE_DEADLINE_S", 0)
        five.kill("beta")
        assert refusal(*voting(five, "gamma", "witness")) == "ARBITER_UNREACHABLE"
        five.start("beta", "voter")
    assert contents(five.folder / "gamma") == before

    # The voter of gamma never starts. The three still survive the loss of one.
    assert refusal(*voting(five, "gamma", "witness")) == "CLUSTER_VOTE_UNFINISHED"
    with monkeypatch.context() as patch:
        patch.setattr(vote, "STEP_DEADLINE_S", 1)
        patch.setattr(host, "is_listening", lambda *_: True)
        assert refusal(*voting(five, "gamma", "witness")) == "CLUSTER_VOTE_UNFINISHED"
    five.kill("witness")
    five.wait_voters(five.addresses[:2])
    assert move(five, "delta", five.address["witness"])["voters"] == ["alpha", "beta", "delta"]
    assert refusal(*voting(five, "gamma", "witness")) == "CLUSTER_CONFLICT"
    assert not move(five, "delta", "witness")["changed"]


def test_witness_that_has_lost_its_vote_is_not_told_to_start_its_voter(five):
    def problem():
        return witness.find_witness(five.client("witness").socket_path).find_problem()

    join_voters(five)
    five.kill("witness")
    five.wait_voters(five.addresses[:2])
    assert "systemctl start" in problem()["next"]
    move(five, "gamma", "witness")
    assert "gamma" in problem()["why"] and "systemctl disable" in problem()["next"]


def test_node_of_an_older_release_keeps_a_working_voter_in_place(five):
    async def report_as_release_0_3():
        tls = TlsFiles(*files.tls_names(str(five.directory / "voters"), "alpha"))
        machines = [Machine(name, five.address[name], "0" * 16) for name in NAMES[:2]]
        async with membership.connected(machines, tls) as client:
            await client.read("any")
            await EtcdCatalogue(client, "/repl").publish("beta", "1", NodeReport("0.3.0"))

    join_voters(five)
    asyncio.run(report_as_release_0_3())
    assert refusal(*voting(five, "gamma", "witness")) == "PEER_TOO_OLD"
    five.kill("witness")
    five.wait_voters(five.addresses[:2])
    assert refusal(*voting(five, "gamma", "witness")) == "CLUSTER_VOTE_UNFINISHED"
    asyncio.run(report_as_release_0_3())
    assert "beta" in move(five, "gamma", "witness")["warnings"][0]


@pytest.mark.timeout(600)
def test_nodes_and_the_directory_follow_the_votes(five):
    for name in five.address:
        five.join(name, daemon=name in NAMES)
    five.wait_ready()
    five.write("alpha")
    move(five, "gamma", "witness")
    move(five, "delta", "beta")
    voters = ["alpha", "gamma", "delta"]
    for node in NAMES[:2]:
        wait_followed(five, node, voters)
    # Only one of its configured voters is left, so it needs the list that it has stored.
    five.stop_daemon("beta")
    five.start("beta", "daemon")
    wait_followed(five, "beta", voters)

    done("renew", "--dir", five.directory)
    five.kill("beta", ["voter"])
    for name in ("beta", "gamma"):
        commands = done(*five.joining(name, "--overwrite"))["commands"]
        assert any(each.startswith("sh ") for each in commands) == (name in voters)
    assert not (five.folder / "beta" / files.VOTER_LOG).exists()

    five.lose("delta")
    assert refusal(*five.joining("delta")) == "CLUSTER_VOTER_LOST"
    done("replace", "delta", "--dir", five.directory)
    five.join("delta")
    five.wait_voters([five.address[name] for name in voters])
    wait_followed(five, "delta", voters)

    # A rebuild that could not ask etcd would bring the first voters back beside the present ones.
    unaware = shutil.copytree(five.directory, five.folder / "unaware")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("repl.cluster.setup.directory._current_voters", lambda _, old: old.voters)
        done("rebuild", "--dir", unaware)
    joining = ("join", unaware / "beta.tgz", "--root", five.folder / "beta", "--overwrite")
    assert refusal(*joining) == "CLUSTER_CONFLICT"

    five.lose("gamma")
    five.kill("delta")
    assert "witness" not in done("rebuild", "--dir", five.directory)["bundles"]
    for name in ("gamma", "delta", "beta", "alpha"):
        if name in NAMES:
            five.stop_daemon(name)
        five.kill(name, ["voter"])
        five.join(name, "--overwrite", daemon=name in NAMES)
    wait_followed(five, "beta", voters)
    five.kill("alpha")
    assert five.has_data("beta")


@pytest.mark.timeout(600)
def test_advised_command_restores_the_failover_after_a_voters_machine_has_died():
    with blank_site(names=(*MACHINES, "gamma")) as site:
        site.run(
            "alpha",
            """replctl cluster init c alpha=10.0.0.1 beta=10.0.0.2 witness=10.0.0.3
            replctl cluster add gamma=10.0.0.4 --dir c
            replctl cluster join c/alpha.tgz
            ssh 10.0.0.2 replctl cluster join - <c/beta.tgz
            ssh 10.0.0.3 replctl cluster join - <c/witness.tgz
            ssh 10.0.0.4 replctl cluster join - <c/gamma.tgz
            replctl create r0 8MiB --nodes alpha,beta""",
        )
        site.power_off("witness")

        def advice():
            blockers = site.status("alpha")["volumes"][0]["failover"]["blockers"]
            return next((each["next"] for each in blockers if each["code"] == "VOTER_DOWN"), "")

        command = "replctl cluster vote --from witness"
        assert command in wait_for(advice)
        drain = NodeDrain(node="beta", wait_s=0)
        (note,) = site.client("alpha").run(drain)["notes"]
        assert note.startswith("Warning") and command in note
        site.run("alpha", "replctl node resume beta")

        pids = [site.status(name)["volumes"][0]["worker_pid"] for name in ("alpha", "beta")]
        site.run("gamma", command)
        site.wait_ready()
        assert [site.status(n)["volumes"][0]["worker_pid"] for n in ("alpha", "beta")] == pids
        assert not site.client("alpha").run(drain)["notes"]
        site.run("alpha", "replctl node resume beta; replctl switch r0 --to alpha")
        site.power_off("alpha")
        site.run("beta", "replctl wait r0 --for primary --timeout 60")


def test_idle_cluster_logs_nothing_and_its_voters_still_require_a_certificate(trial):
    for name in NAMES:
        trial.join(name)
    trial.wait_ready()

    def revision():
        return int(trial.post(trial.addresses[0])["revision"])

    def is_quiet():
        """Each node writes a heartbeat every 2 s, so this spans hundreds of requests."""
        logs, first = {each: each.read_text() for each in trial.folder.glob("*.log")}, revision()
        wait_for(lambda: revision() > first + 8)
        assert not [new for each, old in logs.items() if (new := each.read_text()[len(old) :])]
        return True

    wait_for(is_quiet, what="no program logs a line")
    for certificate in ("", "nodes/alpha"):
        with pytest.raises(OSError):  # noqa: PT011 - a TLS alert or a reset, whichever comes first
            trial.post(trial.addresses[0], certificate)
