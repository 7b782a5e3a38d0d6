"""Sends each request to Kafka and to taffrail, and compares the responses."""

import uuid
from dataclasses import dataclass, field

from servers import wait_until

from . import raw
from .sequences import BARRIER_TOPIC, TIMEOUT_MS, TOPIC_RESOURCE

# Texts for people, and the ids and counters that each server chooses.
IGNORED_FIELDS = set("""
    ErrorMessage Documentation Brokers ClusterId ControllerId LeaderId ReplicaNodes IsrNodes TopicId ProducerId
    ProducerEpoch MemberId Leader MemberEpoch GroupEpoch AssignmentEpoch HeartbeatIntervalMs
""".split())
# The fields that identify an element of a list.
KEY_FIELDS = ("Name", "ResourceName", "TopicName", "GroupId", "PartitionIndex", "Index")
METADATA_CHANGES = {"CreateTopics", "DeleteTopics", "CreatePartitions", "AlterConfigs", "IncrementalAlterConfigs"}
MISSING = "(missing)"


class Server:
    def __init__(self, address):
        self.address = address
        self.node_id = self.call("Metadata", 13, Topics=[])["Brokers"][0]["NodeId"]
        self.known = {}
        self.call("CreateTopics", 7, timeoutMs=TIMEOUT_MS,
                  Topics=[{"Name": BARRIER_TOPIC, "NumPartitions": 1, "ReplicationFactor": 1}])
        wait_until("the coordinators are loaded", self._has_coordinators)

    def call(self, api, version, **request):
        return raw.call(self.address, api, version, request)

    def start_sequence(self):
        self.known = {"NodeId": self.node_id}

    def send(self, api, version, request):
        """Sends a generated request, and remembers the ids and epochs in the response."""
        response = self.call(api, version, **self.resolve(request))
        if response and response.get("ErrorCode") in (0, 79):  # MEMBER_ID_REQUIRED
            names = ("MemberId", "GenerationId", "MemberEpoch", "ProducerId", "ProducerEpoch")
            self.known |= {name: response[name] for name in names if response.get(name, -1) != -1}
        if api == "EndTxn":
            wait_until("the markers are written", lambda: self._has_ended(request["TransactionalId"]), interval=0.005)
        return response

    def resolve(self, value):
        if isinstance(value, dict):
            return {name: self.resolve(entry) for name, entry in value.items()}
        if isinstance(value, list):
            return [self.resolve(element) for element in value]
        return value(self.known) if callable(value) else value

    def wait_for_metadata(self):
        """Waits until the broker has applied all changes so far. Kafka's controller responds before that."""
        resource = {"ResourceType": TOPIC_RESOURCE, "ResourceName": BARRIER_TOPIC,
                    "ConfigurationKeys": ["retention.ms"]}

        def described():
            [result] = self.call("DescribeConfigs", 4, Resources=[resource])["Results"]
            return [setting["Value"] for setting in result["Configs"]]

        # The broker describes a batch of changes before it opens their partitions, so wait for the next batch too.
        for _ in range(2):
            value = str(uuid.uuid4().int >> 80)
            change = {**resource, "Configs": [{"Name": "retention.ms", "Value": value}]}
            self.call("IncrementalAlterConfigs", 1, Resources=[change])
            wait_until("the broker has the metadata", lambda: described() == [value], interval=0.005)

    def _has_coordinators(self):
        responses = [self.call("FindCoordinator", 3, Key="any", KeyType=key_type) for key_type in (0, 1)]
        responses.append(self.call("OffsetFetch", 7, GroupId="any"))
        responses.append(self.call("InitProducerId", 5, TransactionalId="any", TransactionTimeoutMs=1000))
        return not any(response["ErrorCode"] for response in responses)

    def _has_ended(self, transactional_id):
        [state] = self.call("DescribeTransactions", 0, TransactionalIds=[transactional_id])["TransactionStates"]
        return not state["TransactionState"].startswith("Prepare")


@dataclass
class Difference:
    api: str
    version: int
    request: dict
    kafka_server: Server = field(repr=False)
    taffrail_server: Server = field(repr=False)
    response: dict = field(repr=False)  # Kafka's
    path: str
    kafka: object
    taffrail: object

    def has_codes(self, apis, kafka, taffrail=None):
        """Returns whether the difference is between two error codes from the given sets. `None` means any code."""
        if self.api not in apis.split() or not self.path.endswith("/ErrorCode"):
            return False
        return self.kafka in kafka and (taffrail is None or self.taffrail in taffrail)

    def splits_state(self):
        """Returns whether only one of the servers may have changed its state."""
        is_leave = self.api == "ConsumerGroupHeartbeat" and self.request["MemberEpoch"] == -1
        if self.api.startswith(("Describe", "List", "OffsetFetch")) or is_leave:
            return False
        return self.path == "" or (self.path.endswith("/ErrorCode") and 0 in (self.kafka, self.taffrail))


def normalize(value):
    """Drops the fields that are not compared, and turns lists of structs into dicts, because their order is free."""
    if isinstance(value, dict):
        if value.get("ErrorCode"):
            return {"ErrorCode": value["ErrorCode"]}
        return {name: normalize(entry) for name, entry in value.items() if name not in IGNORED_FIELDS}
    if not isinstance(value, list):
        return value
    if not all(isinstance(element, dict) for element in value):
        return sorted(value)
    elements = {}
    # If a key is repeated, its highest error code counts.
    for index, element in enumerate(sorted(value, key=lambda element: element.get("ErrorCode", 0))):
        key = next((element[name] for name in KEY_FIELDS if name in element), index)
        if key is None:
            key = element["TopicId"].hex()
        elements[str(key)] = normalize(element)
    return elements


def compare(kafka, taffrail, path=""):
    """Yields the path and both values for each difference between two normalized responses."""
    if not (isinstance(kafka, dict) and isinstance(taffrail, dict)):
        if kafka != taffrail:
            yield path, kafka, taffrail
    elif kafka.get("ErrorCode") != taffrail.get("ErrorCode"):
        yield f"{path}/ErrorCode", kafka.get("ErrorCode"), taffrail.get("ErrorCode")
    else:
        for name in kafka | taffrail:
            yield from compare(kafka.get(name, MISSING), taffrail.get(name, MISSING), f"{path}/{name}")


def send_to_both(kafka, taffrail, api, version, request):
    """Returns Kafka's response, and how taffrail's differs."""
    resolved = taffrail.resolve(request)
    expected = kafka.send(api, version, request)
    actual = taffrail.send(api, version, request)
    if api in METADATA_CHANGES:
        kafka.wait_for_metadata()
    differences = compare(normalize(expected), normalize(actual))
    context = (api, version, resolved, kafka, taffrail, expected)
    return expected, [Difference(*context, *difference) for difference in differences]
