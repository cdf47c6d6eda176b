"""The client and the watch against real etcd on loopback."""

import asyncio
import contextlib
import subprocess

import pytest
import uvloop

from repl.config.addresses import parse_address
from repl.config.failover import Endpoint, FailoverSettings
from repl.etcd.client import EtcdClient, EtcdError, client_context
from repl.etcd.voters import VoterWatch
from repl.tls.files import TlsFiles
from tests.support.certificates import make_certificates
from tests.support.daemon import PORTS, STATE_DEADLINE_S
from tests.support.etcd import ETCD, Voters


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
        assert "cluster replace" in watch.blockers()[0].next_step
        await client.close()

    with Voters.make() as voters:
        uvloop.run(scenario(voters))


@pytest.mark.slow
def test_tls_errors_name_their_cause(tmp_path):
    ours = make_certificates(tmp_path / "ours", "alpha")
    other = make_certificates(tmp_path / "other", "alpha")
    port, plain, peer = (PORTS.take() for _ in range(3))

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
            ((good, other), "rejects its certificate"),
            ((good, ours, other), "this node's certificate"),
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
    command = [
        *(ETCD, f"--data-dir={tmp_path}/data", f"--listen-peer-urls=http://127.0.0.1:{peer}"),
        f"--initial-advertise-peer-urls=http://127.0.0.1:{peer}",
        f"--initial-cluster=default=http://127.0.0.1:{peer}",
        *(f"--listen-client-urls={urls}", f"--advertise-client-urls={urls}", "--client-cert-auth"),
        *(f"--cert-file={ours}/alpha.crt", f"--key-file={ours}/alpha.key"),
        f"--trusted-ca-file={ours}/ca.crt",
    ]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as voter:
        try:
            uvloop.run(scenario())
        finally:
            voter.kill()
