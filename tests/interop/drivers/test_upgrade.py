"""Replaces the nodes of a running cluster with other builds, one at a time and under load.

`.ci/run upgrade` makes the builds, unless `UPGRADE_BUILDS` names a directory that has them:

    baseline     the latest release
    overlapping  this commit, with the next protocol version added
    newer        this commit, with only the next protocol version
"""

import os
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest
from confluent_kafka import Consumer, KafkaException

from servers import TAFFRAIL, Taffrail, spawn, wait_until
from support import TIMEOUT, committed, create_topics, producer, read, send, values, wait_for_isr

BUILDS = os.environ.get("UPGRADE_BUILDS")
BASELINE = f"{BUILDS}/baseline"
OVERLAPPING = f"{BUILDS}/overlapping"
NEWER = f"{BUILDS}/newer"
PARTITIONS = 3

pytestmark = pytest.mark.skipif(not BUILDS, reason="run `.ci/run upgrade`")


class MixedCluster(Taffrail):
    def __init__(self, directory, binary):
        super().__init__(directory, nodes=3, partitions=PARTITIONS)
        self.binaries = dict.fromkeys(self.nodes, binary)

    def command(self, node):
        return [self.binaries[node.id], *super().command(node)[1:]]


class Load:
    """An idempotent producer, a transactional producer and a member of a group, with what each has seen."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.stopping = threading.Event()
        self.clients = []
        self.acknowledged = []  # (partition, offset, value)
        self.consumed = []  # the same
        self.transacted = []  # the values in committed transactions
        self.group_offsets = {}

    def produce(self):
        client = producer(self.cluster, reconnect_backoff_max_ms=500)
        errors = []

        def on_delivery(error, message):
            if error:
                errors.append(error)
            else:
                self.acknowledged.append(describe(message))

        count = 0
        while not self.stopping.wait(0.02):
            client.produce("orders", str(count), partition=count % PARTITIONS, on_delivery=on_delivery)
            client.poll(0)
            count += 1
        assert client.flush(TIMEOUT) == 0
        assert errors == []

    def transact(self):
        client = producer(self.cluster, transactional_id="payer", reconnect_backoff_max_ms=500)
        count = 0
        while not self.stopping.wait(0.1):
            count += 1
            client.begin_transaction()
            for partition in range(PARTITIONS):
                client.produce("payments", str(count), partition=partition)
            assert client.flush(TIMEOUT) == 0
            if count % 3 == 0:
                client.abort_transaction(TIMEOUT)
            else:
                client.commit_transaction(TIMEOUT)
                self.transacted += [str(count)] * PARTITIONS

    def consume(self):
        settings = {"group.id": "billing", "enable.auto.commit": False, "auto.offset.reset": "earliest"}
        settings |= {"bootstrap.servers": self.cluster.bootstrap, "reconnect.backoff.max.ms": 500, "log_level": 2}
        with closing(Consumer(settings)) as client:
            client.subscribe(["orders"])
            while not self.is_consumed():
                for message in client.consume(1000, 0.2):
                    assert not message.error(), message.error()
                    # Delivery is at-least-once, but never goes back behind an acknowledged commit.
                    assert message.offset() >= self.group_offsets.get(("orders", message.partition()), 0)
                    self.consumed.append(describe(message))
                self.commit(client)

    def commit(self, client):
        try:
            results = client.commit(asynchronous=False)
        except KafkaException:
            return  # There is nothing to commit, or the coordinator has moved.
        for result in results:
            if not result.error and result.offset >= 0:
                self.group_offsets[result.topic, result.partition] = result.offset

    def is_consumed(self):
        if not self.stopping.is_set():
            return False
        assert time.monotonic() < self.stopped_at + TIMEOUT, "the group did not catch up"
        return self.clients[0].done() and sum(self.group_offsets.values()) >= len(self.acknowledged)

    def stop(self):
        self.stopped_at = time.monotonic()
        self.stopping.set()

    def progress(self):
        for client in self.clients:
            if client.done():
                client.result()  # Raises the client's exception.
        offsets = [self.group_offsets.get(("orders", partition), 0) for partition in range(PARTITIONS)]
        return [len(self.transacted), *offsets]

    def wait_for_progress(self):
        before = self.progress()
        wait_until("all clients advance", lambda: all(new > old + 10 for old, new in zip(before, self.progress())))

    def check(self):
        stored = sorted(describe(record) for record in read(self.cluster, "orders"))
        assert stored == sorted(self.acknowledged)
        assert stored == sorted(set(self.consumed))
        assert all(value == offset * PARTITIONS + partition for partition, offset, value in stored)
        assert committed(self.cluster, "billing") == self.group_offsets
        wait_until("the last markers arrive", lambda: len(values(self.cluster, "payments")) >= len(self.transacted))
        assert sorted(values(self.cluster, "payments")) == sorted(self.transacted)
        print(f"checked {len(stored)} records and {len(self.transacted) // PARTITIONS} committed transactions")


def describe(message):
    return message.partition(), message.offset(), int(message.value())


@contextmanager
def loaded_cluster(directory, binary):
    """Runs the clients during the block, and then checks that nothing was lost or duplicated."""
    with MixedCluster(directory, binary) as cluster, ThreadPoolExecutor() as pool:
        cluster.start()
        create_topics(cluster, ["orders", "payments"], PARTITIONS)
        load = Load(cluster)
        load.clients = [pool.submit(client) for client in (load.produce, load.transact, load.consume)]
        try:
            load.wait_for_progress()
            yield cluster, load
        finally:
            load.stop()
        for client in load.clients:
            client.result()
        load.check()


def roll(cluster, load, binary):
    for id in cluster.nodes:
        # One node is killed, so that the other build must also recover its files.
        if id == 2:
            cluster.kill(id)
        else:
            cluster.stop(id)
        cluster.binaries[id] = binary
        cluster.start(id)
        wait_for_isr(cluster)
        load.wait_for_progress()


def assert_refused(cluster, load, binary, reason):
    """Starts node 1 with an incompatible build, and leaves it stopped."""
    cluster.stop(1)
    cluster.binaries[1] = binary
    node = cluster.nodes[1]
    with node.log_file.open("w") as output:
        node.process = spawn(cluster.command(node), stdout=output, stderr=output)
    message = rf"node [23] does not support protocol version \d+ \({reason}.*"
    print(wait_until("node 1 reports the reason", lambda: re.search(message, node.log_file.read_text()))[0])
    load.wait_for_progress()
    assert cluster.ready_message not in node.log_file.read_text()
    cluster.stop(1)


def test_rolling_upgrade_and_downgrade(tmp_path):
    with loaded_cluster(tmp_path, BASELINE) as (cluster, load):
        roll(cluster, load, TAFFRAIL)
        create_topics(cluster, ["later"], config={"retention.ms": "86400000"})
        send(producer(cluster), "later", ["a"])
        roll(cluster, load, BASELINE)
        assert values(cluster, "later") == ["a"]


def test_nodes_need_a_common_protocol_version(tmp_path):
    with loaded_cluster(tmp_path, TAFFRAIL) as (cluster, load):
        assert_refused(cluster, load, NEWER, "it is older")
        roll(cluster, load, OVERLAPPING)
        roll(cluster, load, NEWER)
        assert_refused(cluster, load, TAFFRAIL, "it is newer")
