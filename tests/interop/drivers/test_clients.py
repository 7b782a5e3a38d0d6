"""Runs Kafka's clients and tools against `taffrail serve`, or with `--server kafka` against Apache Kafka."""

import re
from collections import Counter
from contextlib import ExitStack

import pytest

from servers import SOAK, java, run, wait_until
from support import (
    CLIENTS, Program, committed, create_topics, partitions, producer, read, send, taffrail, wait_for_isr,
)

CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]
PARTITIONS = 4
RECORDS_PER_CODEC = 400


@pytest.fixture(scope="module")
def single_node(server, tmp_path_factory):
    with server(tmp_path_factory.mktemp("single-node")) as cluster:
        cluster.start()
        yield cluster


@pytest.fixture(scope="module")
def three_nodes(server, tmp_path_factory):
    with server(tmp_path_factory.mktemp("three-nodes"), nodes=3) as cluster:
        cluster.start()
        yield cluster


def tool(name, cluster, *arguments):
    return run(java(f"org.apache.kafka.tools.{name}", "--bootstrap-server", cluster.bootstrap, *arguments))


def stored_codecs(cluster, topic):
    batches = taffrail("dump", cluster.nodes[1].directory, f"{topic}:0")
    return {batch["codec"] for batch in batches if "codec" in batch}


def assignment(consumer):
    return set(consumer.events("assigned")[-1].split()) if consumer.events("assigned") else set()


def keys(cluster, topic):
    """Returns the committed keys of a topic, in the order of each partition."""
    return [(record.partition(), int(record.key())) for record in read(cluster, topic)]


def run_application(cluster, client):
    """Produces with each codec in turn, while a group rebalances and a pipeline copies the records exactly once.

    With several nodes, kills a partition leader while the producer is sending. A soak run kills each node once.
    """
    input, output, group = (f"{client}-{name}" for name in ("input", "output", "group"))
    wait_for_isr(cluster)
    create_topics(cluster, [input, output], PARTITIONS)
    with ExitStack() as stack:

        def start(command, *arguments):
            return stack.enter_context(Program([*CLIENTS[client], command, cluster.bootstrap, *arguments]))

        def produce(codec, victim=None):
            first = CODECS.index(codec) * RECORDS_PER_CODEC
            sender.send(f"{codec} {first} {first + RECORDS_PER_CODEC}")
            wait_until("the producer is sending", lambda: str(first) in sender.events("sending"), interval=0.01)
            if victim:
                cluster.kill(victim)
            try:
                wait_until("the records are acknowledged", lambda: str(first) in sender.events("acknowledged"))
            finally:
                if victim:
                    cluster.start(victim)
            if victim:
                wait_for_isr(cluster)

        sender, pipeline = start("produce", input), start("pipeline", input, output, f"{client}-pipeline")
        first = start("consume", input, group)
        produce("none")
        wait_until("one member has all partitions", lambda: len(assignment(first)) == PARTITIONS)
        wait_until("the pipeline runs", lambda: pipeline.events("committed"))
        second = start("consume", input, group)
        wait_until("the members share the partitions", lambda: len(assignment(first)) == len(assignment(second)) == 2)
        assert assignment(first).isdisjoint(assignment(second))

        victims = []
        if len(cluster.nodes) > 1:
            leader = partitions(cluster)[input, 0].leader
            victims = [leader, *(id for id in cluster.nodes if SOAK and id != leader)]
        for codec in ["gzip", "snappy", "lz4"]:
            produce(codec, victims.pop(0) if victims else None)

        first.stop()
        wait_until("the other member has all partitions", lambda: len(assignment(second)) == PARTITIONS)
        produce("zstd")
        sender.stop()

        expected, stored = range(len(CODECS) * RECORDS_PER_CODEC), keys(cluster, input)
        assert {key for _, key in stored} == set(expected)
        # Only librdkafka is not idempotent by default, so that its retries can duplicate or reorder records.
        if len(cluster.nodes) == 1 or not client.startswith("confluent"):
            assert len(stored) == len(expected) and sorted(stored, key=lambda record: record[0]) == sorted(stored)
        assert stored_codecs(cluster, input).issuperset(CODECS)

        consumed = lambda: [int(key) for key in first.events("record") + second.events("record")]
        ends = Counter((input, partition) for partition, _ in stored)
        wait_until("the group has read everything", lambda: set(consumed()) == set(expected))
        wait_until("the group has committed", lambda: committed(cluster, group) == ends, interval=0.5)
        second.stop()
        wait_until("the pipeline has finished", lambda: committed(cluster, f"{client}-pipeline") == ends, interval=0.5)
        pipeline.stop()

    copied = lambda: sorted(key for _, key in keys(cluster, output))
    wait_until("the last transaction is visible", lambda: len(copied()) >= len(stored))
    assert copied() == sorted(key for _, key in stored)
    assert len(read(cluster, output, "read_uncommitted")) > len(stored), "no transaction was aborted"
    if len(cluster.nodes) == 1:
        assert not pipeline.events("restarted")


def every_client(always):
    """Runs a test with the client `always`, and in a soak run with all of them."""
    clients = [pytest.param(name, marks=[] if name == always else [pytest.mark.soak]) for name in CLIENTS]
    return pytest.mark.parametrize("client", clients)


@every_client(always="kafka-python")
def test_application_on_one_node(single_node, client):
    run_application(single_node, client)


def test_kcat(single_node):
    kcat = ["kcat", "-b", single_node.bootstrap]
    create_topics(single_node, ["kcat"])
    lines = [f"{codec}:{codec * 100}\n" for codec in CODECS]
    for codec, line in zip(CODECS, lines):
        run([*kcat, "-P", "-t", "kcat", "-z", codec, "-K", ":", "-H", f"codec={codec}"], line)
    assert stored_codecs(single_node, "kcat") == set(CODECS)
    assert 'topic "kcat" with 1 partitions' in run([*kcat, "-L"])
    assert run([*kcat, "-C", "-t", "kcat", "-e", "-K", ":"]) == "".join(lines)
    assert run([*kcat, "-C", "-t", "kcat", "-e", "-o", "-1", "-f", "%o %h"]) == "4 codec=zstd"
    assert "offset 0" in run([*kcat, "-Q", "-t", "kcat:0:1"])
    group = [*kcat, "-G", "kcat", "-X", "auto.offset.reset=earliest", "-e", "-f", "%o", "kcat"]
    assert [run(group), run(group)] == ["01234", ""]


@pytest.mark.soak
def test_topic_tool(single_node):
    topics = lambda *arguments: tool("TopicCommand", single_node, *arguments)
    topics("--create", "--topic", "managed", "--partitions", 2, "--config", "retention.ms=60000")
    topics("--alter", "--topic", "managed", "--partitions", 3)
    description = topics("--describe", "--topic", "managed")
    assert re.search(r"PartitionCount: 3\s.*retention\.ms=60000", description), description
    assert len(re.findall(r"Partition: \d\s+Leader: (\d)\s+Replicas: \1\s+Isr: \1", description)) == 3, description
    topics("--delete", "--topic", "managed")
    listed = topics("--list").split()
    assert set(listed) == {topic for topic, _ in partitions(single_node)} and "managed" not in listed


@pytest.mark.soak
def test_consumer_group_tool(single_node):
    groups = lambda *arguments: tool("consumer.group.ConsumerGroupCommand", single_node, *arguments)
    create_topics(single_node, ["lagging"])
    send(producer(single_node), "lagging", ["value"] * 10, key="key")
    with Program([*CLIENTS["confluent-kafka"], "consume", single_node.bootstrap, "lagging", "tool"]) as consumer:
        wait_until("the member has read everything", lambda: len(consumer.events("record")) == 10)
        members = groups("--describe", "--group", "tool", "--members")
        assert re.search(r"tool\s+rdkafka-\S+\s+/127\.0\.0\.1\s+rdkafka\s+1", members), members
        consumer.stop()
    groups("--reset-offsets", "--group", "tool", "--topic", "lagging", "--shift-by", -3, "--execute")
    description = groups("--describe", "--group", "tool")
    assert re.search(r"tool\s+lagging\s+0\s+7\s+10\s+3\s", description), description
    assert re.search(r"^tool\s+Empty", groups("--list", "--state"), re.MULTILINE)
    assert "was successful" in groups("--delete", "--group", "tool")
    assert committed(single_node, "tool") == {}


def run_streams_count(cluster, directory):
    """Counts words. A second instance must restore the counts of the first, which is killed, from the changelog."""
    create_topics(cluster, ["words", "counts"], partitions=2)
    totals, sender = Counter(), producer(cluster)

    def is_counted(streams):
        assert not streams.events("failed")
        return {record.key().decode(): int(record.value()) for record in read(cluster, "counts")} == totals

    for instance in range(2):
        words = [f"word-{number * number % 37}" for number in range(2000)]
        totals.update(words)
        send(sender, "words", words)
        with Program(java("Count", cluster.bootstrap, "words", "counts", directory / str(instance))) as streams:
            wait_until("the totals are right", lambda: is_counted(streams), interval=1)
            if instance == 0:
                # Kill the instance while it processes these.
                totals.update(words)
                send(sender, "words", words)
            else:
                streams.stop()
                assert is_counted(streams)


@pytest.mark.soak
def test_streams_count_on_one_node(single_node, tmp_path):
    run_streams_count(single_node, tmp_path)


@every_client(always="java")
def test_application_on_three_nodes_while_a_leader_is_killed(three_nodes, client):
    run_application(three_nodes, client)


@pytest.mark.soak
def test_streams_count_on_three_nodes(three_nodes, tmp_path):
    run_streams_count(three_nodes, tmp_path)
