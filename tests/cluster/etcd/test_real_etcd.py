"""The client and the watch against real etcd on loopback."""

import asyncio
import contextlib
import shutil
import signal
import subprocess
from functools import partial
from unittest import mock

import pytest
import uvloop

from repl.cluster.etcd.batching import KEYS_MAX
from repl.cluster.etcd.causes import EtcdError
from repl.cluster.etcd.client import EtcdClient, client_context
from repl.cluster.etcd.position import PositionMeter
from repl.cluster.etcd.voters import VoterWatch
from repl.config.addresses import parse_address
from repl.config.failover import Endpoint, FailoverSettings, Login
from repl.core.failover.register import sign_of_restore
from repl.core.model.failover import RegisterRequest
from repl.node.supervisor.arbiter import EtcdArbiter
from repl.system.tls.files import TlsFiles
from tests.support.certificates import make_certificates
from tests.support.daemon import PORTS, STATE_DEADLINE_S
from tests.support.etcd import ETCD, Voters, enabling_authentication


async def eventually(ask, is_wanted=lambda _: True):
    """Repeat a request until etcd gives the wanted answer."""
    async with asyncio.timeout(STATE_DEADLINE_S):
        while True:
            try:
                if is_wanted(answer := await ask()):
                    return answer
            except EtcdError as error:
                print(error)
            await asyncio.sleep(0.05)


def test_register_and_watch_work_with_three_voters():
    async def scenario(voters):
        client = EtcdClient(voters.endpoints, None)
        addresses = [parse_address(each.removeprefix("http://")) for each in voters.endpoints]
        settings = FailoverSettings("etcd", tuple(Endpoint(each, False) for each in addresses))
        watch = VoterWatch(client, settings, lambda *_, **__: None)

        async def blockers():
            await asyncio.gather(*map(watch.poll, voters.endpoints))
            return [blocker.code for blocker in watch.blockers()]

        async def alarm(action):
            body = {"action": action, "memberID": status["leader"], "alarm": "NOSPACE"}
            with contextlib.suppress(EtcdError):  # this answer has no cluster id
                await client.post(first, "/v3/maintenance/alarm", body, 10)
            return await blockers()

        first = voters.endpoints[0]
        await eventually(blockers, lambda codes: codes == [])
        assert await eventually(lambda: client.read("k")) is None

        values = [f"\xff{number}" for number in range(8)]
        swaps = [client.swap("k", None, value) for value in values]
        won = await asyncio.gather(*swaps, return_exceptions=True)
        winner = await eventually(lambda: client.read("k"), bool)
        assert won.count(True) <= 1 and won[values.index(winner)] is not False
        assert await eventually(lambda: client.swap("k", "other", "w")) is False

        status = await eventually(lambda: client.post(first, "/v3/maintenance/status", {}, 10))
        await eventually(lambda: alarm("ACTIVATE"), lambda codes: codes == ["VOTER_ALARM"])
        await eventually(lambda: alarm("DEACTIVATE"), lambda codes: codes == [])

        for number, endpoint in enumerate(voters.endpoints):
            answer = await client.post(endpoint, "/v3/maintenance/status", {}, 10)
            if answer["header"]["member_id"] == status["leader"]:
                voters.kill(number)
        assert await eventually(lambda: client.read("k")) == winner
        await eventually(blockers, lambda codes: codes == ["VOTER_DOWN"])
        assert "cluster replace" in str(watch.blockers()[0].advice)
        await client.close()

    with Voters.make() as voters:
        uvloop.run(scenario(voters))


async def position_at(endpoint):
    """Measure the position at one voter."""
    client = EtcdClient([endpoint], None)
    try:
        return await eventually(lambda: PositionMeter(client).position("k", is_fresh=True), bool)
    finally:
        await client.close()


async def assert_no_sign(seen, endpoints):
    """Measure at one voter after the other, and return the last position."""
    for endpoint in endpoints:
        now = await position_at(endpoint)
        assert not sign_of_restore(seen, now), (seen, now)
        seen = now
    return seen


async def write(endpoint, count):
    client = EtcdClient([endpoint], None)
    for _ in range(count):
        await eventually(lambda: client.post(endpoint, "/v3/kv/put", {"key": "aw=="}, 10))
    await client.close()


def test_position_shows_a_restore_for_good_but_no_writes_compaction_or_restart():
    async def scenario(voters):
        first, snapshot = voters.endpoints[0], voters.folder / "snapshot"
        seen, writing = await position_at(first), asyncio.create_task(write(first, 60))
        while not writing.done():
            seen = await assert_no_sign(seen, voters.endpoints)
        voters.etcdctl("compact", "50")
        voters.etcdctl("snapshot", "save", snapshot)
        voters.kill()
        voters.start()
        seen = await assert_no_sign(seen, voters.endpoints)

        voters.wipe(snapshot)
        assert sign_of_restore(seen, await position_at(first))
        await write(first, 100)
        now = await position_at(first)
        assert now.raft_index > seen.raft_index and sign_of_restore(seen, now._replace(term=0))

    with Voters.make() as voters:
        uvloop.run(scenario(voters))


@pytest.mark.slow
def test_voter_that_catches_up_from_a_snapshot_shows_no_restore(monkeypatch):
    async def scenario(voters):
        first, _, last = voters.endpoints
        await assert_no_sign(None, voters.endpoints)
        voters.send_signal(signal.SIGSTOP, 2)
        voters.kill(0, 1)
        voters.start()
        # A leader keeps 5,000 entries for voters that lag.
        await asyncio.gather(*(write(first, 270) for _ in range(20)))
        seen = await position_at(first)
        voters.send_signal(signal.SIGCONT, 2)
        await assert_no_sign(seen, [last, first])

    monkeypatch.setenv("ETCD_SNAPSHOT_COUNT", "100")
    with Voters.make() as voters:
        uvloop.run(scenario(voters))


@pytest.mark.slow
def test_replaced_voter_shows_no_restore():
    async def scenario(voters):
        first, _, last = voters.endpoints
        seen, client = await assert_no_sign(None, voters.endpoints), EtcdClient([last], None)
        _, header = await eventually(lambda: client.read_header("k"))
        voters.kill(2)
        remove = {"ID": header["member_id"]}
        await eventually(lambda: client.post(first, "/v3/cluster/member/remove", remove, 10))
        add = {"peerURLs": [voters.peer_urls[2]]}
        await eventually(lambda: client.post(first, "/v3/cluster/member/add", add, 10))
        await client.close()
        shutil.rmtree(voters.folder / "v2")
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("ETCD_INITIAL_CLUSTER_STATE", "existing")
            voters.start()
        await assert_no_sign(seen, [last, first])

    with Voters.make() as voters:
        uvloop.run(scenario(voters))


@pytest.mark.slow
def test_tls_errors_name_their_cause(tmp_path):
    ours = make_certificates(tmp_path / "ours", "alpha")
    other = make_certificates(tmp_path / "other", "alpha")
    port, plain = PORTS.take(), PORTS.take()

    async def read(endpoint, authority=ours, own=ours):
        files = TlsFiles(f"{own}/alpha.crt", f"{own}/alpha.key", f"{authority}/ca.crt")
        client = EtcdClient([endpoint], client_context(files))
        try:
            return await client.read("k")
        finally:
            await client.close()

    async def scenario():
        good = f"https://127.0.0.1:{port}"
        await eventually(lambda: read(good))
        for arguments, cause in [
            ((good, other), "issuer"),
            ((good, ours, other), "certificate"),
            ((f"https://127.0.0.2:{port}",), "mismatch"),
            ((f"https://127.0.0.1:{plain}",), "http"),
            ((f"http://127.0.0.1:{port}",), "https"),
            ((f"https://127.0.0.3:{port}",), "refused"),
        ]:
            with pytest.raises(EtcdError) as failure:
                await read(*arguments)
            print(failure.value)
            assert cause in str(failure.value).partition(": ")[2]

    urls = f"https://127.0.0.1:{port},https://127.0.0.2:{port},http://127.0.0.1:{plain}"
    with lone_voter(ours, "alpha", urls):
        uvloop.run(scenario())


@contextlib.contextmanager
def lone_voter(folder, certificate, urls, *flags):
    """Run an etcd of one voter, which demands certificates of the CA in `folder`."""
    peer = f"http://127.0.0.1:{PORTS.take()}"
    command = [
        *(ETCD, f"--data-dir={folder}/data", f"--listen-peer-urls={peer}", *flags),
        *(f"--initial-advertise-peer-urls={peer}", f"--initial-cluster=default={peer}"),
        *(f"--listen-client-urls={urls}", f"--advertise-client-urls={urls}", "--client-cert-auth"),
        *(f"--cert-file={folder}/{certificate}.crt", f"--key-file={folder}/{certificate}.key"),
        f"--trusted-ca-file={folder}/ca.crt",
    ]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as voter:
        try:
            yield
        finally:
            voter.kill()


def certify(folder, name, subject, use):
    """Make a certificate for loopback as an operator's own CA might."""
    command = [
        *("openssl", "req", "-new", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"),
        *("-nodes", "-keyout", f"{name}.key", "-out", f"{name}.crt", "-subj", subject),
        *("-CA", "ca.crt", "-CAkey", "ca.key", "-addext", "basicConstraints=CA:false"),
        *("-addext", f"extendedKeyUsage={use}", "-addext", "subjectAltName=IP:127.0.0.1"),
    ]
    subprocess.run(command, cwd=folder, check=True, capture_output=True)


async def remedy_of(endpoint, folder, name="alpha", login=None, key="/repl/k"):
    """Read a missing key. Return the remedy of the error, or None if the read works."""
    files = TlsFiles(f"{folder}/{name}.crt", f"{folder}/{name}.key", f"{folder}/ca.crt")
    client = EtcdClient([endpoint], client_context(files), patience_s=STATE_DEADLINE_S)
    client.use_login(login)
    try:
        return await client.read(key)
    except EtcdError as error:
        print(error)
        return str(error.remedy)
    finally:
        await client.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("use", "flags", "remedy"),
    [
        ("serverAuth", [], "clientAuth"),
        ("serverAuth,clientAuth", ["--enable-grpc-gateway=false"], "enable-grpc-gateway"),
    ],
)
def test_gateway_that_does_not_work_gets_its_remedy(tmp_path, use, flags, remedy):
    folder, endpoint = make_certificates(tmp_path, "alpha"), f"https://127.0.0.1:{PORTS.take()}"
    certify(folder, "voter", "/CN=voter", use)

    async def scenario():
        await eventually(lambda: remedy_of(endpoint, folder), bool)
        for _ in range(20):
            assert remedy in await remedy_of(endpoint, folder)

    with lone_voter(folder, "voter", endpoint, *flags):
        uvloop.run(scenario())


@pytest.mark.slow
def test_each_step_to_a_working_login_is_advised(tmp_path):
    folder, endpoint = make_certificates(tmp_path, "alpha"), f"https://127.0.0.1:{PORTS.take()}"
    certify(folder, "nameless", "/O=repl", "clientAuth")
    good, ask = Login("repl", "a pässword"), partial(remedy_of, endpoint, folder)
    etcdctl = [ETCD.with_name("etcdctl"), f"--endpoints={endpoint}", f"--cacert={folder}/ca.crt"]
    etcdctl += [f"--cert={folder}/alpha.crt", f"--key={folder}/alpha.key"]

    async def scenario():
        await eventually(lambda: ask("alpha", good), lambda remedy: remedy is None)
        for command in enabling_authentication(good.password):
            await asyncio.to_thread(subprocess.run, [*etcdctl, *command], check=True)
        assert "without a CN" in await ask("alpha", good)
        assert "password_file" in await ask("nameless")
        assert "password_file" in await ask("nameless", Login("repl", "wrong"))
        assert "grant-permission" in await ask("nameless", good, "/other/k")
        assert await ask("nameless", good) is None

    with lone_voter(folder, "alpha", endpoint):
        uvloop.run(scenario())


def test_reads_of_many_volumes_share_requests_that_add_nothing_to_the_log(monkeypatch):
    monkeypatch.setattr(VoterWatch, "run", lambda _: asyncio.sleep(0))

    async def read(arbiter, keys):
        results = [asyncio.Future() for _ in keys]
        for number, key in enumerate(keys):
            arbiter.serve(RegisterRequest(number, key), results[number].set_result, may_wait=True)
        return await asyncio.gather(*results)

    async def scenario(voters):
        addresses = [parse_address(each.partition("//")[2]) for each in voters.endpoints]
        settings = FailoverSettings("etcd", tuple(Endpoint(each, False) for each in addresses))
        arbiter = EtcdArbiter(settings, "alpha", lambda *_, **__: None)
        client = arbiter.client
        await eventually(lambda: client.read("k"))
        stored = {f"k{number}": f"\xff{number}" * 60 for number in range(0, KEYS_MAX + 1, 2)}
        await client.put({f"{settings.prefix}/{key}": value for key, value in stored.items()})
        meter, keys = PositionMeter(client), [f"k{number}" for number in range(KEYS_MAX + 1)]

        async def read_in_a_quiet_log():
            """A new cluster adds entries of its own for a while, such as its version."""
            before = await meter.position("k", is_fresh=True)
            with mock.patch.object(client, "_read", wraps=client._read) as requests:
                found = await read(arbiter, keys)
            after = await meter.position("k", is_fresh=True)
            is_quiet = {after, *(each.position for each in found)} == {before}
            return is_quiet and (found, requests.call_count)

        found, request_count = await eventually(read_in_a_quiet_log, bool)
        wanted = [(number, stored.get(key)) for number, key in enumerate(keys)]
        assert [(each.number, each.value) for each in found] == wanted
        assert request_count <= 6  # two batches, and two reads for the position of each
        voters.send_signal(signal.SIGKILL)
        assert all(each.error for each in await read(arbiter, "ab"))
        await arbiter.close()

    with Voters.make() as voters:
        asyncio.run(scenario(voters))
