"""The accepted differences. Each quotes the list "Differences from Kafka" in `src/guide/kafka_clients.md`."""

from .comparison import MISSING

NONE = 0
UNKNOWN_TOPIC_OR_PARTITION = 3
OFFSET_METADATA_TOO_LARGE = 12
INVALID_TOPIC = 17
INVALID_REQUIRED_ACKS = 21
ILLEGAL_GENERATION = 22
INCONSISTENT_GROUP_PROTOCOL = 23
UNKNOWN_MEMBER_ID = 25
REBALANCE_IN_PROGRESS = 27
UNSUPPORTED_VERSION = 35
TOPIC_ALREADY_EXISTS = 36
INVALID_PARTITIONS = 37
INVALID_REPLICATION_FACTOR = 38
INVALID_CONFIG = 40
INVALID_REQUEST = 42
POLICY_VIOLATION = 44
GROUP_ID_NOT_FOUND = 69
UNKNOWN_LEADER_EPOCH = 75
STALE_MEMBER_EPOCH = 113
COMMITS = "OffsetCommit TxnOffsetCommit"
ALTERATIONS = "AlterConfigs IncrementalAlterConfigs"

ALLOWANCES = {}


def published(quote):
    def register(matches):
        ALLOWANCES[quote] = matches
        return matches

    return register


def allowance(difference):
    """Returns the quote that covers a difference, or `None`."""
    return next((quote for quote, matches in ALLOWANCES.items() if matches(difference)), None)


def changes(found):
    return found.request["Resources"][0]["Configs"]


@published("A request with several mistakes")
def other_mistake(found):
    rejected_member = {ILLEGAL_GENERATION, UNKNOWN_MEMBER_ID, REBALANCE_IN_PROGRESS,
                       GROUP_ID_NOT_FOUND, STALE_MEMBER_EPOCH}
    invalid_topic = {INVALID_TOPIC, TOPIC_ALREADY_EXISTS, INVALID_REPLICATION_FACTOR}
    invalid_change = {INVALID_TOPIC, INVALID_CONFIG, INVALID_REQUEST}
    return (found.has_codes(COMMITS, rejected_member, {OFFSET_METADATA_TOO_LARGE})
            or found.has_codes(ALTERATIONS, invalid_change, {UNKNOWN_TOPIC_OR_PARTITION})
            or (found.has_codes(ALTERATIONS, {INVALID_REQUEST}, {INVALID_CONFIG}) and len(changes(found)) > 1)
            or found.has_codes("CreateTopics", {POLICY_VIOLATION}, invalid_topic)
            or found.has_codes("CreateTopics", {INVALID_REPLICATION_FACTOR}, {INVALID_PARTITIONS})
            or found.has_codes("Produce", {UNKNOWN_TOPIC_OR_PARTITION}, {INVALID_REQUIRED_ACKS})
            or found.has_codes("JoinGroup", {INCONSISTENT_GROUP_PROTOCOL}, {UNKNOWN_MEMBER_ID}))


@published("if its group does not exist")
def missing_group(found):
    if found.has_codes(COMMITS, {ILLEGAL_GENERATION}, {UNKNOWN_MEMBER_ID}):
        groups = found.kafka_server.call("ListGroups", 0)["Groups"]
        return found.request["GroupId"] not in [group["GroupId"] for group in groups]
    return found.has_codes("OffsetCommit ConsumerGroupHeartbeat", {GROUP_ID_NOT_FOUND}, {UNKNOWN_MEMBER_ID})


@published("commits without a generation or epoch")
def missing_epoch(found):
    has_field = found.api != "TxnOffsetCommit" or found.version >= 3
    if has_field and found.request.get("GenerationIdOrMemberEpoch", 0) >= 0:
        return False
    return (found.has_codes("OffsetCommit", {ILLEGAL_GENERATION, STALE_MEMBER_EPOCH}, {UNKNOWN_MEMBER_ID})
            or found.has_codes("TxnOffsetCommit", {NONE}, {UNKNOWN_MEMBER_ID}))


@published("joins a KIP-848 group without a rebalance timeout")
def incomplete_join(found):
    is_incomplete = found.request.get("RebalanceTimeoutMs") == -1
    return is_incomplete and found.has_codes("ConsumerGroupHeartbeat", {INVALID_REQUEST}, {UNKNOWN_MEMBER_ID})


@published("a version that is too old")
def old_version(found):
    return found.has_codes("ListOffsets OffsetCommit", {UNSUPPORTED_VERSION})


@published("a wrong leader epoch on a standalone log")
def leader_epoch(found):
    return found.has_codes("ListOffsets", {UNKNOWN_LEADER_EPOCH}, {NONE})


@published("an offset fetch without a member epoch")
def fetch_without_epoch(found):
    has_no_epoch = found.request.get("MemberEpoch", 0) < 0
    return has_no_epoch and found.has_codes("OffsetFetch", {UNKNOWN_MEMBER_ID, STALE_MEMBER_EPOCH}, {NONE})


@published("leaving a KIP-848 group twice")
def repeated_leave(found):
    is_leave = found.request.get("MemberEpoch") == -1
    return is_leave and found.has_codes("ConsumerGroupHeartbeat", {UNKNOWN_MEMBER_ID, GROUP_ID_NOT_FOUND}, {NONE})


@published("a new assignor from a classic group's only member")
def new_assignor(found):
    is_member = found.request.get("MemberId") and found.request.get("Protocols")
    return is_member and found.has_codes("JoinGroup", {INCONSISTENT_GROUP_PROTOCOL}, {NONE})


@published("A group without members and offsets")
def unused_group(found):
    if found.has_codes("DeleteGroups OffsetDelete", {NONE}, {GROUP_ID_NOT_FOUND}):
        # After a rejected first commit, Kafka can delete a group that it does not describe.
        name = found.request["GroupId"] if found.api == "OffsetDelete" else found.path.split("/")[-2]
        groups = found.taffrail_server.call("ListGroups", 0)["Groups"]
        return name not in [group["GroupId"] for group in groups]
    if found.api != "DescribeGroups":
        return False
    is_gone = found.taffrail in ("Dead", GROUP_ID_NOT_FOUND)
    return is_gone and found.response["Groups"][0]["GroupState"] == "Empty"


@published("without its outdated assignments")
def outdated_assignment(found):
    is_omitted = found.path.endswith("/MemberAssignment") and found.taffrail == b""
    return is_omitted and found.response["Groups"][0]["GroupState"] != "Stable"


@published("until it reports owning it")
def repeated_assignment(found):
    return found.api == "ConsumerGroupHeartbeat" and found.path == "/Assignment" and found.kafka is None


@published("A negative broker id")
def negative_broker(found):
    return found.path == "" and found.taffrail is None and "'BrokerIds': [-1]" in str(found.request)


@published("Too many partitions fail only their topic")
def too_many_partitions(found):
    return found.has_codes("CreateTopics", {POLICY_VIOLATION}) and len(found.request["Topics"]) > 1


@published("also has taffrail's own")
def own_setting(found):
    name = found.path.partition("/Configs/")[2]
    is_own = name.startswith("taffrail.") or name in ("producer.id.expiration.ms", "remote.upload.interval.ms")
    return is_own and found.kafka == MISSING


@published("keeps its records and tombstones forever")
def unlimited_default(found):
    defaults = {"retention.ms/Value": ("604800000", "-1"), "delete.retention.ms/Value": ("86400000", str(2**63 - 1))}
    return defaults.get(found.path.partition("/Configs/")[2]) == (found.kafka, found.taffrail)


@published("no cluster-wide defaults")
def cluster_default(found):
    # Kafka's controller stores one for this setting when it starts.
    return found.path.endswith("/min.insync.replicas/ConfigSource") and (found.kafka, found.taffrail) == (3, 5)


@published("`CreateTopics` returns normalized values")
def normalized_value(found):
    if found.api != "CreateTopics" or not found.path.endswith("/Value"):
        return False
    return found.kafka in [setting["Value"] for setting in found.request["Topics"][0].get("Configs", [])]


@published("also within one request")
def colliding_names(found):
    if found.api != "CreateTopics" or found.taffrail != INVALID_TOPIC:
        return False
    names = {topic["Name"] for topic in found.request["Topics"]}
    return len({name.replace(".", "_") for name in names}) < len(names)


@published("never finds a deleted record")
def deleted_record(found):
    if found.api != "ListOffsets" or not found.path.endswith(("/Timestamp", "/Offset", "/LeaderEpoch")):
        return False
    index = int(found.path.split("/")[-2])
    [topic] = found.response["Topics"]
    [offset] = [partition["Offset"] for partition in topic["Partitions"] if partition["PartitionIndex"] == index]
    earliest = {"Name": topic["Name"], "Partitions": [{"PartitionIndex": index, "Timestamp": -2}]}
    [start] = found.kafka_server.call("ListOffsets", 1, ReplicaId=-1, Topics=[earliest])["Topics"][0]["Partitions"]
    return 0 <= offset < start["Offset"]
