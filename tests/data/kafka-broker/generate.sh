#!/bin/bash
# Creates broker.tar.gz: the log directory of a Kafka 4.4.0 broker that ran Workload.java and was then shut down.
# Also creates bootstrap.checkpoint: the metadata snapshot of a newly formatted directory with a dynamic quorum.
#
# Usage: generate.sh LIBS, where the directory LIBS has the jars of org.apache.kafka:kafka_2.13 and its dependencies.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
java=(java -Xmx512m -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp "$(realpath "$1")/*")
cd "$(mktemp -d)"
cat >server.properties <<END
process.roles=broker,controller
node.id=1
log.dirs=broker
listeners=PLAINTEXT://127.0.0.1:19092,CONTROLLER://127.0.0.1:19093
controller.listener.names=CONTROLLER
controller.quorum.voters=1@127.0.0.1:19093
offsets.topic.replication.factor=1
transaction.state.log.num.partitions=4
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
group.initial.rebalance.delay.ms=0
log.cleaner.backoff.ms=200
log.cleaner.dedupe.buffer.size=4000000
metadata.log.max.record.bytes.between.snapshots=4096
END
"${java[@]}" kafka.tools.StorageTool format -t ASNFZ4mrze_-3LqYdlQyEA -c server.properties
"${java[@]}" kafka.Kafka server.properties >server.log 2>&1 &
broker=$!
trap 'kill $broker' EXIT
"${java[@]}" "$here/Workload.java"
trap - EXIT
kill $broker
wait $broker || true
# Omit the preallocated indexes of the metadata log and of deleted partitions, which are 10 MiB each.
find broker -name '*index' -size +1M -delete
tar --sort=name --owner=0 --group=0 -czf "$here/broker.tar.gz" broker

sed -i 's/^log.dirs=.*/log.dirs=formatted/; s/quorum.voters=1@/quorum.bootstrap.servers=/' server.properties
"${java[@]}" kafka.tools.StorageTool format -t ASNFZ4mrze_-3LqYdlQyEA -c server.properties --standalone
install -m 644 formatted/__cluster_metadata-0/*.checkpoint "$here/bootstrap.checkpoint"
