"""Stand-ins on loopback for etcd's JSON gateway, which give the answers that a test sets."""

import asyncio
import contextlib
import json

from repl.cluster.etcd.client import EtcdClient
from repl.config.addresses import parse_address
from repl.config.failover import Endpoint, FailoverSettings

RANGE, TXN = "/v3/kv/range", "/v3/kv/txn"
STATUS, MEMBERS = "/v3/maintenance/status", "/v3/cluster/member/list"
LOGIN, METRICS = "/v3/auth/authenticate", "/metrics"
#: In place of an answer: keep the connection open and say nothing.
SILENCE = object()


def http(body, status=200, headers="", *, closes=True):
    headers += "Connection: close\r\n" if closes else ""
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    return f"HTTP/1.1 {status} X\r\n{headers}Content-Length: {len(data)}\r\n\r\n".encode() + data


class MockVoter:
    """`answers` has, for each path, the fields beside etcd's header or the raw bytes to send.

    After raw bytes the connection is closed. Of a list of answers, the last one stays.
    """

    def __init__(self, number, count):
        self.header = {"cluster_id": "7", "member_id": str(number)}
        members = [{"ID": str(each)} for each in range(count)]
        self.answers = {RANGE: {}, STATUS: {"leader": "1"}, MEMBERS: {"members": members}}
        self.answers[METRICS] = http(b"", 404)
        self.asked = []
        self.connections = 0
        #: While this is clear, the voter holds its answers back.
        self.is_prompt = asyncio.Event()
        self.is_prompt.set()
        self.endpoint = ""

    async def serve(self, reader, writer):
        self.connections += 1
        with contextlib.closing(writer), contextlib.suppress(EOFError, ConnectionError):
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode().lower().split()
                if head[0] == "post":
                    await reader.readexactly(int(head[head.index("content-length:") + 1]))
                self.asked.append(head[1])
                await self.is_prompt.wait()
                answer = self.answers[head[1]]
                if isinstance(answer, list):
                    answer = answer.pop(0) if len(answer) > 1 else answer[0]
                if isinstance(answer, bytes):
                    writer.write(answer)
                    return
                if answer is not SILENCE:
                    writer.write(http({"header": self.header} | answer, closes=False))


@contextlib.asynccontextmanager
async def mock_voters(count=3):
    """Yield the voters, a client for them, and their `[failover]` settings."""
    async with contextlib.AsyncExitStack() as stack:
        voters, endpoints = [MockVoter(number, count) for number in range(count)], []
        for voter in voters:
            server = await asyncio.start_server(voter.serve, "127.0.0.1", 0)
            stack.callback(server.close)
            address = parse_address(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
            endpoints.append(Endpoint(address, is_encrypted=False))
            voter.endpoint = str(endpoints[-1])
        client = EtcdClient([voter.endpoint for voter in voters], None)
        stack.push_async_callback(client.close)
        yield voters, client, FailoverSettings("etcd", tuple(endpoints))
