"""Administers a `taffrail serve` cluster with Kafka's own tools."""

import json
import re
import shutil
from pathlib import Path

import pytest
from confluent_kafka import KafkaException, Producer
from confluent_kafka.admin import ConfigResource, NewTopic

from servers import Taffrail, java, run, wait_until
from support import TIMEOUT, admin, producer, wait_for_isr


@pytest.mark.soak
def test_kafka_tools_administer_a_cluster(tmp_path):
    with Taffrail(tmp_path, nodes=3) as cluster:
        cluster.start()
        bootstrap = ["--bootstrap-server", cluster.bootstrap]

        def tool(name, *arguments):
            return run(java(f"org.apache.kafka.tools.{name}", *bootstrap, *arguments))

        client = admin(cluster)
        client.create_topics([NewTopic("orders", 1, 1)])["orders"].result(TIMEOUT)
        wait_for_isr(cluster, ["orders"])
        check_reassignment(tool, client, tmp_path / "plan.json")
        check_transactions(tool, producer(cluster, transactional_id="payments"))
        check_quotas(tool, cluster)
        check_voters(tool, tmp_path)
        with pytest.raises(RuntimeError, match="cannot unregister node 3"):
            run(java("org.apache.kafka.tools.ClusterTool", "unregister", *bootstrap, "--id", 3))
        with pytest.raises(RuntimeError, match="SecurityDisabledException"):
            tool("AclCommand", "--list")


@pytest.mark.soak
@pytest.mark.skipif(not shutil.which("go"), reason="needs Go")
def test_franz_go_guesses_a_modern_version(tmp_path):
    with Taffrail(tmp_path, nodes=1) as server:
        server.start()
        guess = run(["go", "run", "-C", Path(__file__).parent / "clients/guess", ".", server.bootstrap], timeout=600)
        assert guess.strip() == "at least v3.9"


def throttles(client):
    broker = ConfigResource("broker", "2")
    settings = client.describe_configs([broker])[broker].result(TIMEOUT)
    return [entry.value for name, entry in settings.items() if name.endswith("throttled.rate")]


def check_quotas(tool, cluster):
    configs = ["ConfigCommand", "--client", "slow"]
    tool(*configs, "--alter", "--add-config", "producer_byte_rate=1000")
    assert "producer_byte_rate=1000.0" in tool(*configs, "--describe")
    events = []
    client = Producer({"bootstrap.servers": cluster.bootstrap, "client.id": "slow", "throttle_cb": events.append})
    client.produce("orders", bytes(12_000))
    assert client.flush(TIMEOUT) == 0
    # The batch has 12,072 bytes, of which 10,000 are allowed at once.
    assert [event.throttle_time for event in events] == [2.072]


def check_reassignment(tool, client, plan):
    plan.write_text(json.dumps({"version": 1, "partitions": [{"topic": "orders", "partition": 0, "replicas": [2, 3]}]}))
    reassign = ["reassign.ReassignPartitionsCommand", "--reassignment-json-file", plan]
    with pytest.raises(RuntimeError, match="replication factor would change from 1 to 2"):
        tool(*reassign, "--execute", "--disallow-replication-factor-change")
    assert "Successfully started" in tool(*reassign, "--execute", "--throttle", 50_000)
    assert throttles(client) == ["50000", "50000"]
    wait_until("the reassignment completes", lambda: "orders-0 is completed" in tool(*reassign, "--verify"))
    wait_until("the throttles are deleted", lambda: throttles(client) == [])
    brokers = json.loads(tool("LogDirsCommand", "--describe", "--topic-list", "orders").splitlines()[-1])["brokers"]
    assert {broker["broker"] for broker in brokers if broker["logDirs"][0]["partitions"]} == {2, 3}


def check_transactions(tool, client):
    client.begin_transaction()
    client.produce("orders", b"open")
    assert client.flush(TIMEOUT) == 0
    assert re.search(r"payments.*Ongoing", tool("TransactionsCommand", "list"))
    assert re.search(r"Ongoing.*orders-0", tool("TransactionsCommand", "describe", "--transactional-id", "payments"))
    # The tool finds the producer with DescribeProducers.
    tool("TransactionsCommand", "abort", "--topic", "orders", "--partition", 0, "--start-offset", 0)
    with pytest.raises(KafkaException, match="FENCED"):
        client.commit_transaction(TIMEOUT)


def check_voters(tool, directory):
    def voters():
        status = tool("MetadataQuorumCommand", "describe", "--status")
        return {voter["id"]: voter for voter in json.loads(re.search(r"CurrentVoters:(.*)", status)[1])}

    directory_id = voters()[3]["directoryId"]
    tool("MetadataQuorumCommand", "remove-controller", "--controller-id=3", f"--controller-directory-id={directory_id}")
    wait_until("the voter is removed", lambda: voters().keys() == {1, 2})

    # The tool reads the new voter from the files of a Kafka controller.
    (directory / "meta.properties").write_text(f"version=1\ncluster.id=any\nnode.id=3\ndirectory.id={directory_id}\n")
    config = directory / "controller.properties"
    config.write_text(f"node.id=3\nprocess.roles=controller\nmetadata.log.dir={directory}\n"
                      "controller.listener.names=CONTROLLER\nlisteners=CONTROLLER://127.0.0.1:1\n")
    tool("MetadataQuorumCommand", "--command-config", config, "add-controller")
    wait_until("the voter is added", lambda: voters().keys() == {1, 2, 3})
