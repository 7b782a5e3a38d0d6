"""Breaks the disk of one `taffrail serve` node at a time, under librdkafka. Each node has its own ext4 volume.

These tests need Linux and root, so they run only with `--disk-faults`. `tests/chaos/disk_faults.rs` injects the
same faults under the embedded clients.

`TEST_SEED` selects the order of the faults and their targets. `CHAOS_FAULT=full,frozen` injects only those faults.
"""

import os
import random
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest
from confluent_kafka import Consumer, KafkaException
from confluent_kafka.admin import AdminClient, NewTopic

from servers import SEED, SOAK, Taffrail, run, wait_until
from support import TIMEOUT, admin, partitions, producer, read, send, values, wait_for_isr
from volumes import Volume, enter_mount_namespace

pytestmark = pytest.mark.disk_faults

CYCLES = 10 if SOAK else 1
TOPIC = "t"
# The replicas of each partition of the workload. Every node leads one of them.
ASSIGNMENT = [[1, 2, 3], [2, 3, 1], [3, 1, 2]]
# Makes the records large enough that every partition soon needs more disk space.
PADDING = "-" * 2000
# By default, librdkafka waits for a minute before it gives up on a node that does not respond.
CLIENT_SETTINGS = {"socket.timeout.ms": 6000, "topic.metadata.refresh.interval.ms": 1000}


@pytest.fixture(scope="module", autouse=True)
def mount_namespace():
    enter_mount_namespace()


@contextmanager
def cluster_on_volumes(directory, nodes=3, arguments=()):
    """Starts a cluster, and returns it with the volume of each node by id."""
    with ExitStack() as stack:
        cluster = Taffrail(directory, nodes, arguments=arguments)
        volumes = {}
        for id, node in cluster.nodes.items():
            volumes[id] = stack.enter_context(Volume(node.directory))
            node.directory = node.directory / "log"
        stack.enter_context(cluster)
        cluster.start()
        yield cluster, volumes


def create_topic(cluster, assignment, config=None):
    client = admin(cluster)
    config = {"min.insync.replicas": 2, **(config or {})}
    topic = NewTopic(TOPIC, len(assignment), replica_assignment=assignment, config=config)
    client.create_topics([topic])[TOPIC].result(TIMEOUT)

    def is_assigned():
        states = [state for _, state in sorted(partitions(cluster, [TOPIC]).items())]
        leaders = [state.leader for state in states]
        return [state.replicas for state in states] == assignment and leaders == [nodes[0] for nodes in assignment]

    wait_until("the replicas and leaders are as assigned", is_assigned)
    wait_for_isr(cluster, [TOPIC])


def write(cluster, first, end):
    send(producer(cluster), TOPIC, [str(number) for number in range(first, end)])


def assert_has_200_records(cluster):
    wait_for_isr(cluster, [TOPIC])
    assert values(cluster, TOPIC) == [str(number) for number in range(200)]


def copy_directory(cluster, id):
    directory = cluster.nodes[id].directory
    run(["cp", "-a", directory, directory.with_suffix(".copy")])
    run(["sync", "--file-system", directory])


def restore_directory(cluster, id):
    directory = cluster.nodes[id].directory
    shutil.rmtree(directory)
    directory.with_suffix(".copy").rename(directory)


def test_leader_that_lost_unsynced_writes_does_not_erase_the_intact_replica(tmp_path):
    with cluster_on_volumes(tmp_path) as (cluster, volumes):
        create_topic(cluster, [[1, 2, 3]])
        write(cluster, 0, 100)
        cluster.stop(3)
        write(cluster, 100, 200)
        cluster.kill(2)
        volumes[1].shut_down()
        cluster.kill(1)
        volumes[1].remount()
        cluster.start(1, 3)
        # Let the controller fence node 2, and elect a leader without it if it is willing to.
        time.sleep(cluster.session_timeout_ms / 1000 + 1)
        cluster.start(2)
        assert_has_200_records(cluster)


@pytest.mark.parametrize("durability", ["auto", "sync"])
def test_replica_restored_from_an_old_copy_does_not_erase_the_others(tmp_path, durability):
    arguments = ["--voters", 4, "--durability", durability]
    with cluster_on_volumes(tmp_path, nodes=4, arguments=arguments) as (cluster, _):
        create_topic(cluster, [[1, 2, 3]])
        write(cluster, 0, 100)
        cluster.stop(3)
        copy_directory(cluster, 3)
        cluster.start(3)
        wait_for_isr(cluster, [TOPIC])
        write(cluster, 100, 200)
        for id in (1, 2, 3):
            cluster.stop(id)
        restore_directory(cluster, 3)
        for id in (3, 2, 1):
            cluster.start(id)
        assert_has_200_records(cluster)


def test_frozen_leader_disconnects_the_client_that_it_is_blocked_on(tmp_path):
    with cluster_on_volumes(tmp_path) as (cluster, volumes):
        create_topic(cluster, [[1, 2, 3]])
        # With these timeouts, only a closed connection makes the client try the new leader.
        client = producer(cluster, socket_timeout_ms=300_000, request_timeout_ms=300_000)
        send(client, TOPIC, ["before"])
        with volumes[1].frozen():
            send(client, TOPIC, [PADDING * 10])


class Workload:
    """An idempotent producer that writes consecutive numbers to all partitions in turn, and a group member."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.sent = 0
        self.acknowledged = {}  # the partition and offset of each number
        self.polled = set()  # (number, partition, offset)
        self.delivery_errors = []
        self.committed = -1  # the highest number that was polled before a successful commit
        self.is_producing = True
        self.is_consuming = True

    def __enter__(self):
        self.executor = ThreadPoolExecutor()
        self.producing = self.executor.submit(self._produce)
        self.consuming = self.executor.submit(self._consume)
        return self

    def __exit__(self, *_):
        self.is_producing = False
        self.is_consuming = False
        self.executor.shutdown()

    def wait_for_progress(self):
        """Waits until a new record in each partition is acknowledged and polled, and the group has committed."""
        numbers = set(range(self.sent + 1, self.sent + 1 + len(ASSIGNMENT)))
        self._wait_until("new records are acknowledged", lambda: numbers.issubset(self.acknowledged.copy()))
        self._wait_until("new records are polled", lambda: numbers.issubset(n for n, _, _ in self.polled.copy()))
        self._wait_until("the group commits", lambda: self.committed >= max(numbers))

    def check(self):
        """Stops the producer. Each record must be stored once, in order, and where both clients saw it."""
        self.is_producing = False
        self.producing.result()
        assert self.delivery_errors == []
        assert len(self.acknowledged) == self.sent
        stored = [self._decode(record) for record in read(self.cluster, TOPIC)]
        for index in range(len(ASSIGNMENT)):
            numbers = [number for number, partition, _ in stored if partition == index]
            assert numbers == list(range(index, self.sent, len(ASSIGNMENT)))
        for number, partition, offset in stored:
            # If a request times out and a later one succeeds, librdkafka concludes from the sequence numbers that both
            # were written. It then reports the records of the first one as delivered, without an offset.
            assert self.acknowledged[number] in [(partition, offset), (partition, None)]
        self._wait_until("the group has read everything", lambda: self.polled.issuperset(stored))
        assert self.polled == set(stored)

    def _wait_until(self, description, condition):
        def is_done():
            assert self.delivery_errors == []
            for client in (self.producing, self.consuming):
                if client.done():
                    client.result()
            return condition()

        wait_until(description, is_done)

    @staticmethod
    def _decode(record):
        return int(record.key()), record.partition(), record.offset()

    def _on_delivery(self, error, record):
        if error:
            self.delivery_errors.append(error)
        else:
            self.acknowledged[int(record.key())] = (record.partition(), record.offset())

    def _produce(self):
        client = producer(self.cluster, request_timeout_ms=5000, **CLIENT_SETTINGS)
        while self.is_producing:
            partition = self.sent % len(ASSIGNMENT)
            client.produce(TOPIC, PADDING, str(self.sent), partition, on_delivery=self._on_delivery)
            self.sent += 1
            time.sleep(0.05)
            client.poll(0)
        if self.is_consuming:
            assert client.flush(TIMEOUT) == 0

    def _consume(self):
        settings = {"group.id": "readers", "auto.offset.reset": "earliest", "enable.auto.commit": False}
        settings |= {"session.timeout.ms": 6000, "heartbeat.interval.ms": 1000, "log_level": 2}
        client = Consumer({"bootstrap.servers": self.cluster.bootstrap, **settings, **CLIENT_SETTINGS})
        client.subscribe([TOPIC])
        while self.is_consuming:
            # librdkafka recovers from the errors that it reports here.
            records = [self._decode(record) for record in client.consume(1000, 0.3) if not record.error()]
            self.polled.update(records)
            if not records:
                continue
            try:
                client.commit(asynchronous=False)
            except KafkaException:
                continue
            self.committed = max(self.committed, max(records)[0])
        client.close()


class Faults:
    """Each public method injects a fault on the node `id`, and ends it."""

    def __init__(self, cluster, volumes, workload):
        self.cluster = cluster
        self.volumes = volumes
        self.workload = workload

    def lose_unsynced(self, id):
        self.volumes[id].shut_down()
        self._restart_on_remounted_volume(id)

    def lose_unsynced_and_kill_all(self, id):
        others = [other for other in self.cluster.nodes if other != id]
        self.cluster.kill(*others)
        self.volumes[id].shut_down()
        self.cluster.kill(id)
        self.volumes[id].remount()
        self.cluster.start(id, others[0])
        self.cluster.start(others[1])

    def restore_backup(self, id):
        self.cluster.stop(id)
        copy_directory(self.cluster, id)
        self.cluster.start(id)
        self._roll_back(id, self.cluster.stop)

    def restore_snapshot(self, id):
        process = self.cluster.nodes[id].process
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        copy_directory(self.cluster, id)
        process.send_signal(signal.SIGCONT)
        self._roll_back(id, self.cluster.kill)

    def read_only(self, id):
        self.volumes[id].make_read_only()
        self._wait_for_progress_without(id)
        self._restart_on_remounted_volume(id)

    def dead(self, id):
        self.volumes[id].shut_down()
        self._wait_for_progress_without(id)
        self._restart_on_remounted_volume(id)

    def full(self, id):
        with self.volumes[id].full():
            self._wait_for_progress_without(id)

    def frozen(self, id):
        with self.volumes[id].frozen():
            self._wait_for_progress_without(id)

    def kill_all(self, _):
        self.cluster.kill()
        self.cluster.start()

    def _restart_on_remounted_volume(self, id):
        self.cluster.kill(id)
        self.volumes[id].remount()
        self.cluster.start(id)

    def _roll_back(self, id, stop):
        """The other voters keep running, because a rolled-back voter is covered only while they are reachable."""
        wait_for_isr(self.cluster)
        self.workload.wait_for_progress()
        stop(id)
        restore_directory(self.cluster, id)
        self.cluster.start(id)

    def _wait_for_progress_without(self, id):
        other = next(node for node in self.cluster.nodes.values() if node.id != id)
        client = AdminClient({"bootstrap.servers": other.address, "log_level": 2, **CLIENT_SETTINGS})
        out_of_sync = set()

        def has_left_every_isr():
            for index, state in client.list_topics(TOPIC, TIMEOUT).topics[TOPIC].partitions.items():
                if state.leader >= 0 and id not in state.isrs:
                    out_of_sync.add(index)
            return len(out_of_sync) == len(ASSIGNMENT)

        wait_until(f"node {id} has left every ISR", has_left_every_isr)
        self.workload.wait_for_progress()


FAULTS = [name for name in vars(Faults) if not name.startswith("_")]


def test_disk_faults_lose_nothing_and_do_not_stop_the_clients(tmp_path):
    rng = random.Random(SEED)
    names = os.environ.get("CHAOS_FAULT", ",".join(FAULTS)).split(",")
    with cluster_on_volumes(tmp_path, arguments=["--initial-rebalance-delay", "0s"]) as (cluster, volumes):
        create_topic(cluster, ASSIGNMENT)
        with Workload(cluster) as workload:
            faults = Faults(cluster, volumes, workload)
            workload.wait_for_progress()
            wait_for_isr(cluster)
            for _ in range(CYCLES):
                rng.shuffle(names)
                for name in names:
                    # Choose a leader, because its failure is the harder case.
                    id = partitions(cluster, [TOPIC])[TOPIC, rng.randrange(len(ASSIGNMENT))].leader
                    print(f"{name} on node {id}", end="", flush=True)
                    started = time.monotonic()
                    getattr(faults, name)(id)
                    wait_for_isr(cluster)
                    workload.wait_for_progress()
                    print(f" took {time.monotonic() - started:.1f} s")
            workload.check()
