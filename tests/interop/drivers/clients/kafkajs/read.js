// Usage: read.js BOOTSTRAP TOPIC MAX_BYTES
//
// Reads a topic with KafkaJS until stdin is closed, and prints `record OFFSET` for each committed record.

import { randomUUID } from "node:crypto";
import { once } from "node:events";

import kafkajs from "kafkajs";

const [bootstrap, topic, maxBytes] = process.argv.slice(2);
const kafka = new kafkajs.Kafka({ brokers: bootstrap.split(","), logLevel: kafkajs.logLevel.ERROR });
const settings = { groupId: randomUUID(), maxBytesPerPartition: Number(maxBytes), maxWaitTimeInMs: 200 };
const consumer = kafka.consumer(settings);

await consumer.connect();
await consumer.subscribe({ topic, fromBeginning: true });
await consumer.run({ eachMessage: async ({ message }) => console.log("record", message.offset) });
await once(process.stdin.resume(), "end");
await consumer.disconnect();
