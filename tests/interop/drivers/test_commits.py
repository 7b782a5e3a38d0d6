"""Checks the commits of the Java consumer while its group rebalances, and after `taffrail groups --reset`."""

import time

import pytest
from confluent_kafka import Consumer

from servers import Taffrail, java, wait_until
from support import Program, committed, create_topics, producer, send, taffrail

TOPIC = "orders"
GROUP = "billing"
VISITS = 12
RECORDS = 200
RECORDS_PER_POLL = 10
# A member learns of a new epoch or a reset from a heartbeat. The server shortens their interval to fit the session.
SHORT_SESSION = ["--group-session-timeout", "3s"]


@pytest.fixture
def cluster(tmp_path):
    with Taffrail(tmp_path, arguments=SHORT_SESSION) as cluster:
        cluster.start()
        yield cluster


def write(cluster, partitions):
    create_topics(cluster, [TOPIC], partitions)
    sender = producer(cluster)
    for partition in range(partitions):
        send(sender, TOPIC, ["order"] * RECORDS, partition=partition)


def committer(cluster, assignment, commit):
    return Program(java("Committer", cluster.bootstrap, TOPIC, GROUP, assignment, commit))


def offsets(cluster):
    """Returns the group's committed offsets, in the order of their partitions."""
    return [offset for _, offset in sorted(committed(cluster, GROUP).items())]


def reset(cluster, offset):
    taffrail("groups", "--server", cluster.bootstrap, GROUP, "--reset", offset, "--running", "--write")


def wait_for_next(program, event, count):
    """Waits until `program` has reported `event` more than `count` times."""
    wait_until(f"the consumer reports '{event}'", lambda: len(program.events(event)) > count, timeout=60)


def wait_until_caught_up(cluster, program, partitions):
    wait_for_next(program, "committed", 0)
    wait_until("the consumer has caught up", lambda: offsets(cluster) == [RECORDS] * partitions, timeout=30)


def check_offsets_stay(cluster, expected):
    deadline = time.monotonic() + 3
    while time.monotonic() < deadline:
        assert offsets(cluster) == expected
        time.sleep(0.05)


def test_member_that_keeps_its_partition_commits_while_another_joins_and_leaves(cluster):
    write(cluster, partitions=1)
    settings = {"bootstrap.servers": cluster.bootstrap, "group.id": GROUP, "group.protocol": "consumer"}
    with committer(cluster, "subscribe", "sync") as member:
        wait_until_caught_up(cluster, member, partitions=1)
        for _ in range(VISITS):
            epochs = len(member.events("epoch"))
            visitor = Consumer(settings)
            visitor.subscribe([TOPIC])
            wait_for_next(member, "epoch", epochs)
            assert visitor.poll(0) is None
            visitor.close()
            wait_for_next(member, "epoch", epochs + 1)
        wait_for_next(member, "committed", len(member.events("committed")))
        assert member.events("failed") == []
        assert len(member.events("record")) == RECORDS


@pytest.mark.parametrize("restarts_server", [False, True])
def test_member_with_its_own_offsets_does_not_undo_a_skip(cluster, restarts_server):
    write(cluster, partitions=1)
    with committer(cluster, "subscribe", "async") as member:
        wait_for_next(member, "committed", 0)
        end = send(producer(cluster), TOPIC, ["skipped"] * 10 * RECORDS)[-1] + 1
        epochs = len(member.events("epoch"))
        reset(cluster, end)
        wait_for_next(member, "epoch", epochs)
        # The member has the partition again, and its map still has the offset from before the reset.
        check_offsets_stay(cluster, [end])
        assert member.events("failed")

        if restarts_server:
            epochs = len(member.events("epoch"))
            cluster.stop()
            cluster.start()
            wait_for_next(member, "epoch", epochs)
            check_offsets_stay(cluster, [end])

        send(producer(cluster), TOPIC, ["new"])
        wait_until("the member commits the new record", lambda: offsets(cluster) == [end + 1], timeout=30)


def test_member_with_its_own_offsets_does_not_undo_a_replay(cluster):
    """While the member replays one partition, its map still has the other's offset from before the reset."""
    write(cluster, partitions=2)
    with committer(cluster, "subscribe", "async") as member:
        wait_until_caught_up(cluster, member, partitions=2)
        reset(cluster, 0)

        def has_replayed():
            stored = offsets(cluster)
            replayed = [record.split()[0] for record in member.events("record")[2 * RECORDS:]]
            for partition, offset in enumerate(stored):
                count = replayed.count(str(partition))
                # The events of the last poll may not have reached this process yet.
                assert offset <= count + RECORDS_PER_POLL, f"partition {partition} is at {offset} after {count} records"
            return stored == [RECORDS] * 2

        wait_until("the member has replayed both partitions", has_replayed, timeout=60, interval=0.02)


@pytest.mark.parametrize("commit", ["sync", "async"])
def test_consumer_with_assigned_partitions_does_not_undo_a_reset(cluster, commit):
    write(cluster, partitions=1)
    with committer(cluster, "assign", commit) as consumer:
        wait_until_caught_up(cluster, consumer, partitions=1)
        reset(cluster, 50)
        check_offsets_stay(cluster, [50])
        assert consumer.events("failed")

    with committer(cluster, "assign", commit) as restarted:
        wait_until_caught_up(cluster, restarted, partitions=1)
        assert restarted.events("record")[0] == "0 50"
