from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack

import dask
import pytest
from support.namespaces import ip, network_namespace
from support.requirements import skip_unless_in_ci

from dask_dml._transport.nats_broker import LocalBroker, open_broker
from dask_dml.errors import TransportError

# Answers calls, or makes one for each line it reads until it is answered.
PARTY = """
import sys
from dask_dml._transport.nats import MQTransport
from dask_dml._transport.message import Message

wire = MQTransport(sys.argv[1], lambda message: message)
print(wire.address, flush=True)
for to in sys.stdin:
    while (answer := wire.call(to.strip(), Message("ask"), 1.0)) is None:
        pass
    print(answer.kind, flush=True)
wire.close()
"""


def test_a_configured_broker_is_used_and_a_missing_program_is_named(monkeypatch):
    monkeypatch.setattr("shutil.which", lambda *_, **__: None)
    with dask.config.set({"dml.mq.url": "nats://there"}), open_broker("127.0.0.1") as url:
        assert url == "nats://there"
    with pytest.raises(TransportError, match="apt install nats-server"), open_broker("127.0.0.1"):
        pass


@pytest.mark.exhaustive
def test_two_machines_without_a_route_to_each_other_exchange_messages():
    with ExitStack() as stack:
        (here, broker_host, first), (there, gateway, _) = (
            stack.enter_context(network_namespace(number)) for number in range(2)
        )
        ip("-n", there, "route", "add", broker_host, "via", gateway)
        with pytest.raises(subprocess.CalledProcessError):
            ip("-n", there, "route", "get", first)
        try:
            broker = LocalBroker(broker_host)
        except TransportError as error:
            skip_unless_in_ci(str(error))
        broker.start()
        stack.callback(broker.stop)
        parties = []
        for name in (here, there):
            command = ["ip", "netns", "exec", name, sys.executable, "-c", PARTY, broker.url]
            party = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1
            )
            stack.callback(party.communicate)
            parties.append(party)
        to = parties[0].stdout.readline()
        parties[1].stdout.readline()
        for _ in range(2):
            parties[1].stdin.write(to)
            assert parties[1].stdout.readline() == "ask\n"
            broker.stop()
            broker.start()
