// Writes the topics, offsets and transactions that tests/engine/kafka_compat/broker_import.rs expects.

import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.serialization.*;

public class Workload {
    static final TopicPartition ORDERS = new TopicPartition("orders", 0);
    static final Admin admin = Admin.create(config(Map.of()));

    public static void main(String[] arguments) throws Exception {
        create("orders", 2, Map.of("retention.ms", "86400000", "segment.jitter.ms", "5"));
        create("payments", 1, Map.of("retention.ms", "3600000", "compression.type", "producer"));
        create("profiles", 1, Map.of("cleanup.policy", "compact", "segment.ms", "100",
            "min.cleanable.dirty.ratio", "0.01", "retention.ms", "1000"));
        create("recreated", 2, Map.of("retention.bytes", "1"));
        Thread.sleep(2000);

        var plain = producer(Map.of());
        for (int i = 0; i < 10; i++) send(plain, "orders", i % 2, null, "order-" + i);
        for (int i = 0; i < 6; i++) send(plain, "profiles", 0, "user-" + i % 2, "profile-" + i);
        Thread.sleep(500);
        send(plain, "profiles", 0, "user-2", "profile-6");
        send(plain, "recreated", 0, null, "deleted");
        admin.deleteRecords(Map.of(new TopicPartition("orders", 1), RecordsToDelete.beforeOffset(2))).all().get();

        var billing = commit("billing", "classic", 2);
        commit("shipping", "consumer", 4).close();

        var transactional = producer(Map.of("transactional.id", "checkout", "transaction.timeout.ms", "900000"));
        transactional.initTransactions();
        long offset = 3;
        for (String result : List.of("committed", "aborted", "open")) {
            transactional.beginTransaction();
            send(transactional, "payments", 0, null, result);
            transactional.sendOffsetsToTransaction(
                Map.of(ORDERS, new OffsetAndMetadata(offset++)), billing.groupMetadata());
            if (result.equals("committed")) transactional.commitTransaction();
            if (result.equals("aborted")) transactional.abortTransaction();
        }
        send(plain, "payments", 0, null, "plain");

        // These changes come after the metadata snapshot at offset 101.
        admin.deleteTopics(List.of("recreated")).all().get();
        create("recreated", 1, Map.of("cleanup.policy", "delete, compact"));
        admin.createPartitions(Map.of("orders", NewPartitions.increaseTo(3))).all().get();
        alter(ConfigResource.Type.TOPIC, "orders", "retention.ms", "2592000000");
        alter(ConfigResource.Type.TOPIC, "payments", "retention.ms", null);
        alter(ConfigResource.Type.BROKER, "", "message.max.bytes", "2000000");
        Thread.sleep(2000);
        Runtime.getRuntime().halt(0);
    }

    static Map<String, Object> config(Map<String, String> settings) {
        var config = new HashMap<String, Object>(settings);
        config.put("bootstrap.servers", "127.0.0.1:19092");
        return config;
    }

    static void create(String topic, int partitions, Map<String, String> settings) throws Exception {
        admin.createTopics(List.of(new NewTopic(topic, partitions, (short) 1).configs(settings))).all().get();
    }

    static void alter(ConfigResource.Type type, String resource, String name, String value) throws Exception {
        var operation = value == null ? AlterConfigOp.OpType.DELETE : AlterConfigOp.OpType.SET;
        var change = new AlterConfigOp(new ConfigEntry(name, value), operation);
        admin.incrementalAlterConfigs(Map.of(new ConfigResource(type, resource), List.of(change))).all().get();
    }

    static KafkaProducer<String, String> producer(Map<String, String> settings) {
        return new KafkaProducer<>(config(settings), new StringSerializer(), new StringSerializer());
    }

    static void send(KafkaProducer<String, String> producer, String topic, int partition, String key, String value)
            throws Exception {
        producer.send(new ProducerRecord<>(topic, partition, key, value)).get();
    }

    static KafkaConsumer<String, String> commit(String group, String protocol, long offset) {
        var settings = config(Map.of("group.id", group, "group.protocol", protocol, "enable.auto.commit", "false"));
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of("orders"));
        while (consumer.assignment().isEmpty()) consumer.poll(Duration.ofMillis(100));
        consumer.commitSync(Map.of(ORDERS, new OffsetAndMetadata(offset)));
        return consumer;
    }
}
