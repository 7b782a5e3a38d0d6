"""Generates sequences of requests. Each uses its own topics, groups and transactional id.

A function in a request stands for a value that the server chooses, such as a member id. It is called with the dict of
the latest values that this server has returned.
"""

import random
import time

from kafka.record.memory_records import MemoryRecordsBuilder

MAX_INT = 2**31 - 1
MAX_LONG = 2**63 - 1
TIMEOUT_MS = 30_000
TOPIC_RESOURCE = 2
SET, DELETE, APPEND, SUBTRACT = range(4)
# The only topic that all sequences share.
BARRIER_TOPIC = "barrier"
# A minute ago, so that no record is too old or too new.
BASE_TIMESTAMP = int(time.time() - 60) * 1000

NUMBERS = [-MAX_LONG - 1, -2, -1, 0, 1, 2, 4, 9, 22, 1000, 2**20 - 1, 2**20, MAX_INT, MAX_INT + 1, MAX_LONG,
           MAX_LONG + 1, " 7 ", "+7", "1.5"]
NUMERIC_SETTINGS = """
    compression.gzip.level compression.lz4.level compression.zstd.level delete.retention.ms file.delete.delay.ms
    flush.messages flush.ms index.interval.bytes local.retention.bytes local.retention.ms max.compaction.lag.ms
    max.message.bytes message.timestamp.after.max.ms message.timestamp.before.max.ms min.compaction.lag.ms
    min.insync.replicas retention.bytes retention.ms segment.bytes segment.index.bytes segment.jitter.ms segment.ms
""".split()
SETTINGS = {name: NUMBERS for name in NUMERIC_SETTINGS} | {
    "cleanup.policy": ["compact", "delete", "compact,delete", "delete, compact", "delete,delete", "Compact"],
    "compression.type": ["producer", "uncompressed", "gzip", "zstd", "none", "LZ4"],
    "leader.replication.throttled.replicas": ["*", "0:1", "0:1,1:1", "0"],
    "message.timestamp.type": ["CreateTime", "LogAppendTime", "createtime"],
    "min.cleanable.dirty.ratio": [-0.1, 0, 0.25, 1, 1.1, "1e-2"],
    "preallocate": ["false", "FALSE", 1],
    "unclean.leader.election.enable": ["true", "false", "TRUE", 1],
    "unknown.setting": [1],
}


class Sequence:
    """`send(api, version, request)` sends a request to both servers, and returns Kafka's response."""

    def __init__(self, seed, send):
        self.random = random.Random(seed)
        self.send_version = send
        self.prefix = f"{seed}-"
        self.topics = [f"{self.prefix}a", f"{self.prefix}b.c"]

    def run(self, length):
        self.send("CreateTopics", 7, 7, timeoutMs=TIMEOUT_MS,
                  Topics=[{"Name": self.topics[0], "NumPartitions": 2, "ReplicationFactor": 1}])
        for _ in range(length):
            self.random.choice(self.steps())()
            self.read_back()

    def send(self, api, min_version, max_version, **request):
        version = self.pick(max_version, self.random.randint(min_version, max_version))
        return self.send_version(api, version, request)

    def pick(self, *values):
        return self.random.choice(values)

    def usually(self, common, *rare):
        return common if self.random.random() < 0.85 else self.pick(*rare)

    def several(self, generate):
        return [generate() for _ in range(self.usually(1, 0, 2, 2, 3))]

    def topic(self):
        return self.usually(self.topics[0], self.topics[1], self.topics[1], "", "a b")

    def partition(self):
        return self.usually(self.pick(0, 1), 2, -1, MAX_INT, -MAX_INT - 1)

    def partitions(self, fields):
        """Returns a list of one topic, whose partitions are distinct and have the entries of `fields()`."""
        indexes = sorted({self.partition(), self.partition()})
        return [{"Name": self.topic(), "Partitions": [{"PartitionIndex": index, **fields()} for index in indexes]}]


class Topics(Sequence):
    def steps(self):
        return [self.create, self.create, self.grow, self.grow, self.delete, self.describe]

    def topic(self):
        long_names = [self.prefix.ljust(length, "x") for length in (249, 250)]
        return self.usually(self.pick(*self.topics), f"{self.prefix}b_c", "", ".", "..", "a b", "é", *long_names)

    def replicas(self):
        def broker(known):
            return known["NodeId"]

        return {"BrokerIds": self.usually([broker], [], [broker, broker], [99], [-1])}

    def new_topic(self):
        if self.usually(False, True):
            indexes = self.pick([0], [1, 0], [1], [0, 2], [-1])
            return {"Name": self.topic(), "NumPartitions": self.usually(-1, 1), "ReplicationFactor": -1,
                    "Assignments": [{"PartitionIndex": index, **self.replicas()} for index in indexes]}
        return {"Name": self.topic(), "NumPartitions": self.usually(self.pick(1, 2), -2, -1, 0, MAX_INT),
                "ReplicationFactor": self.usually(1, -2, -1, 0, 2, 32767)}

    def create(self):
        self.send("CreateTopics", 2, 7, Topics=self.several(self.new_topic), timeoutMs=TIMEOUT_MS,
                  validateOnly=self.usually(False, True))

    def grow(self):
        def topic():
            return {"Name": self.topic(), "Count": self.usually(self.pick(2, 3, 4), -1, 0, 1),
                    "Assignments": self.pick(None, self.several(self.replicas))}

        self.send("CreatePartitions", 0, 3, Topics=self.several(topic), TimeoutMs=TIMEOUT_MS,
                  ValidateOnly=self.usually(False, True))

    def delete(self):
        names = self.several(self.topic)
        topics = [{"Name": self.usually(name, None), "TopicId": self.usually(bytes(16), b"x" * 16)} for name in names]
        self.send("DeleteTopics", 1, 6, TopicNames=names, Topics=topics, TimeoutMs=TIMEOUT_MS)

    def describe(self):
        self.send("Metadata", 4, 13, Topics=self.several(lambda: {"Name": self.topic()}), AllowAutoTopicCreation=False)

    def read_back(self):
        self.send("Metadata", 4, 13, Topics=[{"Name": name} for name in self.topics], AllowAutoTopicCreation=False)


class Settings(Sequence):
    def __init__(self, seed, send):
        super().__init__(seed, send)
        # Kafka appends to and subtracts from a list without normalizing it, which is a published difference. A sequence
        # therefore has either these operations or irregular lists.
        self.edits_lists = self.pick(True, False)

    def steps(self):
        return [self.create, self.replace, *[self.alter] * 6]

    def setting(self):
        name = self.usually(self.pick(*SETTINGS), "cleanup.policy")
        value = self.usually(str(self.pick(*SETTINGS[name])), None, "", "x")
        if self.edits_lists and value in ("", "delete, compact", "delete,delete"):
            value = "compact"
        operation = self.pick(SET, SET, DELETE, APPEND, SUBTRACT) if self.edits_lists else self.usually(SET, DELETE)
        return {"Name": name, "Value": value, "ConfigOperation": operation}

    def resources(self):
        return [{"ResourceType": TOPIC_RESOURCE, "ResourceName": self.topic(), "Configs": self.several(self.setting)}]

    def create(self):
        topic = {"Name": self.topics[1], "NumPartitions": 1, "ReplicationFactor": 1, "Configs": [self.setting()]}
        self.send("CreateTopics", 2, 7, Topics=[topic], timeoutMs=TIMEOUT_MS)

    def replace(self):
        self.send("AlterConfigs", 0, 2, Resources=self.resources(), ValidateOnly=self.usually(False, True))

    def alter(self):
        self.send("IncrementalAlterConfigs", 0, 1, Resources=self.resources(), ValidateOnly=self.usually(False, True))

    def read_back(self):
        resource = {"ResourceType": TOPIC_RESOURCE, "ConfigurationKeys": list(SETTINGS)}
        self.send("DescribeConfigs", 1, 4, Resources=[{"ResourceName": name, **resource} for name in self.topics])


class LogOffsets(Sequence):
    def steps(self):
        return [self.produce, self.produce, self.delete_records, self.list_offsets, self.list_offsets]

    def timestamp(self):
        return BASE_TIMESTAMP + self.random.randrange(10)

    def produce(self):
        batch = MemoryRecordsBuilder(magic=2, compression_type=0, batch_size=1000)
        for _ in range(self.pick(1, 3)):
            batch.append(self.timestamp(), b"key", b"value")
        batch.close()
        topic = {"Name": self.topic(), "PartitionData": [{"Index": self.partition(), "Records": bytes(batch.buffer())}]}
        self.send("Produce", 3, 12, Acks=self.usually(-1, 2, -2), TimeoutMs=TIMEOUT_MS, TopicData=[topic])

    def delete_records(self):
        topics = self.partitions(lambda: {"Offset": self.pick(-2, -1, 0, 1, 2, 5, MAX_LONG)})
        self.send("DeleteRecords", 0, 2, Topics=topics, TimeoutMs=TIMEOUT_MS)

    def list_offsets(self):
        def query():
            timestamp = self.pick(self.timestamp(), self.pick(-9, -5, -4, -3, 0, MAX_LONG))
            return {"Timestamp": timestamp, "CurrentLeaderEpoch": self.usually(-1, 0, MAX_INT)}

        self.send("ListOffsets", 1, 10, ReplicaId=-1, IsolationLevel=self.pick(0, 1), Topics=self.partitions(query))

    def read_back(self):
        for timestamp in (-2, -1):
            partitions = [{"PartitionIndex": index, "Timestamp": timestamp} for index in (0, 1)]
            self.send("ListOffsets", 1, 10, ReplicaId=-1, Topics=[{"Name": self.topics[0], "Partitions": partitions}])


class CommittedOffsets(Sequence):
    """A group without members."""

    def __init__(self, seed, send):
        super().__init__(seed, send)
        self.group = f"{self.prefix}group"

    def steps(self):
        return [self.commit, self.commit, self.commit, self.fetch, self.delete_offsets, self.delete_group,
                self.transaction]

    def identity(self):
        """Returns a member id and a generation or epoch."""
        return self.usually("", "stranger"), self.usually(-1, -2, 0, MAX_INT)

    def commit_fields(self):
        def offset():
            return {"CommittedOffset": self.pick(0, 7, -1, -2, MAX_LONG, -MAX_LONG - 1),
                    "CommittedLeaderEpoch": self.pick(-1, 0, MAX_INT),
                    "CommittedMetadata": self.usually("note", None, "", "x" * 4096, "x" * 4097)}

        member, epoch = self.identity()
        return {"GroupId": self.group, "MemberId": member, "GenerationIdOrMemberEpoch": epoch,
                "Topics": self.partitions(offset)}

    def commit(self):
        self.send("OffsetCommit", 2, 9, **self.commit_fields())

    def transaction(self):
        producer = {"TransactionalId": self.prefix, "ProducerId": lambda known: known["ProducerId"],
                    "ProducerEpoch": lambda known: known["ProducerEpoch"]}
        response = self.send("InitProducerId", 0, 5, TransactionalId=self.prefix,
                             TransactionTimeoutMs=self.usually(900_000, -1, 0, 900_001))
        if response["ErrorCode"]:
            return
        # Version 5 belongs to the protocol of KIP-890.
        versions = self.pick((0, 4), (5, 5))
        self.send("AddOffsetsToTxn", 0, 4, GroupId=self.group, **producer)
        self.send("TxnOffsetCommit", *versions, **producer, **self.commit_fields())
        self.fetch()
        self.send("EndTxn", *versions, **producer, Committed=self.pick(True, True, False))

    def fetch(self):
        member, epoch = self.pick((None, -1), self.identity())
        topics = [{"Name": self.topic(), "PartitionIndexes": sorted({self.partition(), self.partition()})}]
        group = {"GroupId": self.group, "MemberId": member, "MemberEpoch": epoch, "Topics": self.usually(topics, None)}
        self.send("OffsetFetch", 2, 9, **group, Groups=[group], RequireStable=self.pick(True, False))

    def delete_offsets(self):
        self.send("OffsetDelete", 0, 0, GroupId=self.usually(self.group, ""), Topics=self.partitions(dict))

    def delete_group(self):
        self.send("DeleteGroups", 0, 2, GroupsNames=self.several(lambda: self.group))

    def read_back(self):
        self.send("OffsetFetch", 5, 7, GroupId=self.group, Topics=None)
        self.send("ConsumerGroupDescribe", 0, 1, GroupIds=[self.group])
        [group] = self.send("DescribeGroups", 0, 6, Groups=[self.group])["Groups"]
        if group["GroupState"] == "Empty":
            self.keep_group()

    def keep_group(self):
        """Commits an offset that no step deletes. The servers remove a group without offsets at different times."""
        topics = [{"Name": BARRIER_TOPIC, "Partitions": [{"PartitionIndex": 0}]}]
        self.send("OffsetCommit", 9, 9, GroupId=self.group, Topics=topics)


class ClassicGroup(CommittedOffsets):
    """A group with at most one member, so that no request waits for another."""

    has_member = False

    def steps(self):
        return [*super().steps(), *[self.join, self.sync] * 3, self.heartbeat, self.leave]

    def identity(self):
        member = self.usually(lambda known: known.get("MemberId", ""), "", "stranger")
        return member, self.usually(lambda known: known.get("GenerationId", -1), -2, -1, 0, MAX_INT)

    def join(self):
        self.keep_group()
        topic = self.pick(*self.topics).encode()
        subscription = b"\0\0\0\0\0\1" + len(topic).to_bytes(2, "big") + topic + bytes(4)
        protocols = [{"Name": self.usually("range", "sticky"), "Metadata": subscription}]
        request = {"GroupId": self.usually(self.group, ""), "RebalanceTimeoutMs": 600_000,
                   "SessionTimeoutMs": self.usually(1_800_000, -1, 0, 5999, 1_800_001),
                   "ProtocolType": self.usually("consumer", "connect", ""), "Protocols": self.usually(protocols, [])}
        if self.has_member:
            self.send("JoinGroup", 0, 9, **request, MemberId=self.usually(lambda known: known["MemberId"], "stranger"))
            return
        response = self.send("JoinGroup", 0, 9, **request, MemberId=self.usually("", "stranger"))
        if response["ErrorCode"] == 79:  # MEMBER_ID_REQUIRED
            response = self.send("JoinGroup", 4, 9, **request, MemberId=lambda known: known["MemberId"])
        self.has_member = response["ErrorCode"] == 0

    def sync(self):
        member, generation = self.identity()
        self.send("SyncGroup", 0, 5, GroupId=self.group, MemberId=member, GenerationId=generation,
                  ProtocolType=self.usually("consumer", "connect", None), ProtocolName=self.usually("range", "sticky"),
                  Assignments=self.several(lambda: {"MemberId": member, "Assignment": self.random.randbytes(2)}))

    def heartbeat(self):
        member, generation = self.identity()
        self.send("Heartbeat", 0, 4, GroupId=self.group, MemberId=member, GenerationId=generation)

    def leave(self):
        member, _ = self.identity()
        response = self.send("LeaveGroup", 0, 5, GroupId=self.group, MemberId=member, Members=[{"MemberId": member}])
        if not any(result["ErrorCode"] for result in [response, *response.get("Members", [])]):
            self.has_member = False


class ConsumerGroup(CommittedOffsets):
    """A KIP-848 group with at most one member, so that only one assignment is correct."""

    def steps(self):
        return [*super().steps(), *[self.join, self.heartbeat] * 2, self.leave]

    def identity(self):
        return self.usually("member", "", "stranger"), self.usually(self.epoch, -1, MAX_INT)

    def epoch(self, known):
        return known.get("MemberEpoch", MAX_INT)

    def send_heartbeat(self, **request):
        self.send("ConsumerGroupHeartbeat", 1, 1, GroupId=self.usually(self.group, ""), **request)

    def join(self):
        self.keep_group()
        self.send_heartbeat(MemberId=self.usually("member", ""), MemberEpoch=0, TopicPartitions=self.usually([], None),
                            RebalanceTimeoutMs=self.usually(600_000, -1, MAX_INT), RackId=self.usually(None, "", "r"),
                            SubscribedTopicNames=self.usually(self.topics, None, []),
                            SubscribedTopicRegex=self.usually(None, "", "("),
                            ServerAssignor=self.usually(None, "range", "uniform", "unknown"))

    def heartbeat(self):
        self.send_heartbeat(MemberId=self.usually("member", "", "stranger"),
                            MemberEpoch=self.usually(self.epoch, -3, MAX_INT), TopicPartitions=self.pick(None, []),
                            SubscribedTopicNames=self.pick(None, None, self.topics[:1], self.topics[1:]))

    def leave(self):
        self.send_heartbeat(MemberId=self.usually("member", "stranger"), MemberEpoch=self.usually(-1, -2))


SEQUENCES = [Topics, Settings, LogOffsets, CommittedOffsets, ClassicGroup, ConsumerGroup]
