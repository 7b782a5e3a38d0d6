"""Moves logs between taffrail and a real Kafka broker, with `taffrail export` and `taffrail import`.

The application on the taffrail side is `examples/embedded.rs`. It must be built beside the command-line tool.
"""

import shutil

import pytest
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource

from servers import TAFFRAIL, Kafka, Taffrail, java, run, wait_until
from support import (
    CLIENTS, TIMEOUT, Program, admin, committed, create_topics, partitions, producer, read, send, taffrail, values,
    wait_for_isr,
)

EMBEDDED = TAFFRAIL.parent / "examples/embedded"
INPUT = [str(number) for number in range(900)]
# Retention and compaction run at once, so that the tests see their effects.
EAGER = {"log.initial.task.delay.ms": 0, "log.retention.check.interval.ms": 200, "log.cleaner.backoff.ms": 200}


def numbers(*bounds):
    return [str(number) for number in range(*bounds)]


def stored(directory, topic):
    return [record["value"] for record in taffrail("consume", directory, topic)]


def bounds(cluster, topic):
    consumer = Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": "unused", "log_level": 2})
    try:
        return consumer.get_watermark_offsets(TopicPartition(topic, 0), TIMEOUT)
    finally:
        consumer.close()


def pipeline(cluster, *hang_after):
    command = ["pipeline", cluster.bootstrap, "input", "output", "pipeline", *hang_after]
    return Program([*CLIENTS["confluent-kafka"], *command])


def finish_pipeline(cluster):
    with pipeline(cluster) as program:
        wait_until("the input is copied", lambda: sum(committed(cluster, "pipeline").values()) == len(INPUT))
        program.stop()
    wait_until("the output is visible", lambda: len(values(cluster, "output")) >= len(INPUT))
    assert sorted(values(cluster, "output"), key=int) == INPUT


def abandon_pipeline(cluster):
    """Runs the pipeline for a third of the input, and kills it in a transaction."""
    with pipeline(cluster, len(INPUT) // 3) as program:
        wait_until("the pipeline hangs", lambda: program.events("hanging"))


def resume_group(cluster, group, topic):
    """Returns the offset at which a new member of the group starts."""
    settings = {"group.id": group, "auto.offset.reset": "error", "enable.auto.commit": False, "log_level": 2}
    consumer = Consumer({"bootstrap.servers": cluster.bootstrap, **settings})
    try:
        consumer.subscribe([topic])
        record = consumer.poll(TIMEOUT)
        assert record is not None and record.error() is None, record and record.error()
        return record.offset()
    finally:
        consumer.close()


def export(log, kafka, *options):
    kafka.format(1)
    return taffrail("export", log, kafka.nodes[1].directory, *options)[0]


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    """A log with every kind of state, whose application has crashed a third of the way through its pipeline."""
    directory = tmp_path_factory.mktemp("log") / "data"
    for topic in ("input", "output"):
        taffrail("create-topic", directory, topic, "--partitions", 3, "--create-log")
    taffrail("produce", directory, "input", "--key-separator", ":", input="".join(f"{n}:{n}\n" for n in INPUT))
    run([EMBEDDED, directory, "pipeline", len(INPUT) // 3])
    # This comes last, because opening the log would abort the transaction that it leaves open.
    run([EMBEDDED, directory, "seed"])
    return directory


class TestExport:
    @pytest.fixture(scope="class")
    @staticmethod
    def kafka(log, tmp_path_factory):
        with Kafka(tmp_path_factory.mktemp("exported"), properties=EAGER) as kafka:
            assert "open-0" in export(log, kafka)["aborted_partitions"]
            kafka.start()
            wait_for_isr(kafka)
            yield kafka

    def test_first_producer_is_not_mistaken_for_an_old_one(self, kafka):
        first = producer(kafka)
        assert [send(first, "one-batch", [value]) for value in "abc"] == [[1], [2], [3]]
        assert values(kafka, "one-batch") == ["0", "a", "b", "c"]
        assert send(first, "three-batches", ["a"]) == [3]

    def test_open_transaction_is_aborted(self, kafka):
        send(producer(kafka), "open", ["new"])
        assert values(kafka, "open") == ["0", "new"]
        assert values(kafka, "open", "read_uncommitted") == ["0", "uncommitted", "new"]

    def test_transactional_id_continues_and_aborted_records_stay_hidden(self, kafka):
        writer = producer(kafka, transactional_id="writer")
        writer.begin_transaction()
        send(writer, "aborted", ["new"])
        writer.commit_transaction(TIMEOUT)
        wait_until("the commit is visible", lambda: "new" in values(kafka, "aborted"))
        assert values(kafka, "aborted") == [*"000222444", "new"]

    def test_topic_keeps_its_settings_and_old_records(self, kafka):
        client = admin(kafka)
        resource = ConfigResource("topic", "old")
        settings = client.describe_configs([resource])[resource].result(TIMEOUT)
        assert [settings[name].value for name in ("retention.ms", "max.message.bytes")] == ["-1", "5000"]
        # Show that retention is running: the same record expires in a topic with the broker's default.
        reset = ConfigEntry("retention.ms", None, incremental_operation=AlterConfigOpType.DELETE)
        resource = ConfigResource("topic", "expiring", incremental_configs=[reset])
        client.incremental_alter_configs([resource])[resource].result(TIMEOUT)
        wait_until("the record expires", lambda: bounds(kafka, "expiring") == (1, 1))
        assert values(kafka, "old") == ["2013"]

    def test_group_resumes_at_its_offset_and_leader_epoch(self, kafka):
        assert resume_group(kafka, "reader", "epochs") == 12

    def test_leader_epochs_continue(self, kafka):
        send(producer(kafka), "epochs", ["new"])
        *old, new = [record.leader_epoch() for record in read(kafka, "epochs")]
        assert old == [0] * 5 + [7] * 5 + [500] * 5 and new > 500
        history = (kafka.nodes[1].directory / "epochs-0/leader-epoch-checkpoint").read_text().splitlines()
        assert history[2:] == ["0 0", "7 5", "500 10", f"{new} 15"]

    def test_deleted_and_compacted_records_stay_removed(self, kafka):
        assert (bounds(kafka, "trimmed"), values(kafka, "trimmed")) == ((10, 30), numbers(10, 30))
        assert (bounds(kafka, "emptied"), send(producer(kafka), "emptied", ["new"])) == ((5, 5), [5])
        assert (bounds(kafka, "compacted"), values(kafka, "compacted")) == ((0, 30), numbers(20, 30))

    def test_pipeline_resumes(self, kafka):
        assert len(values(kafka, "output")) < min(len(INPUT), len(values(kafka, "output", "read_uncommitted")))
        finish_pipeline(kafka)

    @pytest.mark.soak
    def test_broker_restarts_and_its_directory_can_be_imported(self, kafka, log, tmp_path):
        topics = [topic["topic"] for topic in taffrail("topics", log) if not topic["topic"].startswith("__")]
        before = {topic: sorted(values(kafka, topic)) for topic in topics}
        kafka.kill()
        kafka.start()
        wait_for_isr(kafka)
        assert {topic: sorted(values(kafka, topic)) for topic in topics} == before
        kafka.stop()
        taffrail("import", tmp_path / "data", "--from", kafka.nodes[1].directory)
        assert {topic: sorted(stored(tmp_path / "data", topic)) for topic in topics} == before


@pytest.mark.soak
def test_export_to_three_brokers_survives_the_loss_of_the_first(log, tmp_path):
    with Kafka(tmp_path, nodes=3, dynamic_quorum=True) as kafka:
        export(log, kafka, "--followers", "2,3")
        kafka.start(1)
        # Without its followers, the broker already serves the records.
        assert values(kafka, "epochs") == numbers(15)
        kafka.start(2, 3)
        wait_for_isr(kafka)
        quorum = java("org.apache.kafka.tools.MetadataQuorumCommand", "--bootstrap-server", kafka.bootstrap, "describe")
        wait_until("all nodes are voters", lambda: "Observer" not in run([*quorum, "--replication"]))

        kafka.kill(1)
        wait_until("the leaders move", lambda: {state.leader for state in partitions(kafka).values()} == {2, 3})
        assert (values(kafka, "trimmed"), values(kafka, "aborted")) == (numbers(10, 30), [*"000222444"])
        assert resume_group(kafka, "reader", "epochs") == 12
        assert send(producer(kafka), "epochs", ["15"]) == [15]
        finish_pipeline(kafka)

        kafka.start(1)
        wait_for_isr(kafka)
        for node in kafka.nodes.values():
            batches = taffrail("dump", node.directory, "epochs:0")
            epochs = [batch["leader_epoch"] for batch in batches if "codec" in batch]
            assert epochs[:15] == [0] * 5 + [7] * 5 + [500] * 5 and len(epochs) == 16 and epochs[15] > 500


@pytest.mark.soak
def test_export_of_a_cluster_after_leader_changes(tmp_path):
    with Taffrail(tmp_path / "taffrail", nodes=3) as cluster:
        cluster.start()
        create_topics(cluster, ["input", "output"], partitions=3)
        for id in cluster.nodes:
            cluster.kill(id)
            for index in range(3):
                send(producer(cluster), "input", INPUT[id - 1::3][index::3], partition=index)
            cluster.start(id)
            wait_for_isr(cluster)
        abandon_pipeline(cluster)
        cluster.stop()
    with Kafka(tmp_path / "kafka", nodes=2, dynamic_quorum=True) as kafka:
        assert export(cluster.nodes[1].directory, kafka, "--followers", "2")["aborted_partitions"]
        kafka.start()
        wait_for_isr(kafka)
        finish_pipeline(kafka)


def test_import(tmp_path):
    few_partitions = {"offsets.topic.num.partitions": 3, "transaction.state.log.num.partitions": 3}
    with Kafka(tmp_path, properties=EAGER | few_partitions) as kafka:
        kafka.start()
        create_topics(kafka, ["input", "output"], partitions=3)
        compaction = {"cleanup.policy": "compact", "segment.ms": 1, "min.cleanable.dirty.ratio": 0}
        create_topics(kafka, ["compacted"], config=compaction)
        sender = producer(kafka, compression_type="zstd")
        for index in range(3):
            send(sender, "input", INPUT[index::3], partition=index)
        writer = producer(kafka, transactional_id="writer")
        for number in range(12):
            writer.begin_transaction()
            send(writer, "compacted", [str(number)], key=str(number % 3))
            writer.abort_transaction(TIMEOUT) if number in (4, 11) else writer.commit_transaction(TIMEOUT)
        wait_until("the topic is compacted", lambda: values(kafka, "compacted") == ["8", "9", "10"])
        abandon_pipeline(kafka)
        offsets = committed(kafka, "pipeline")
        kafka.stop()

    directory = tmp_path / "data"
    taffrail("import", directory, "--from", kafka.nodes[1].directory)
    shutil.rmtree(kafka.nodes[1].directory)
    taffrail("verify", directory)
    assert stored(directory, "compacted") == ["8", "9", "10"]
    assert len(stored(directory, "output")) == sum(offsets.values()) < len(INPUT)
    run([EMBEDDED, directory, "pipeline"])
    assert sorted(stored(directory, "output"), key=int) == INPUT
