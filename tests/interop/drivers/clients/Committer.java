import java.io.IOException;
import java.io.UncheckedIOException;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;

/**
 * Usage: Committer BOOTSTRAP TOPIC GROUP subscribe|assign sync|async
 *
 * <p>Reads TOPIC with the consumer protocol (KIP-848) until stdin is closed. It keeps its own map with the next offset
 * of each partition that it has ever read, and commits the whole map after every poll. It prints these events:
 *
 * <pre>
 * record PARTITION OFFSET    after it has processed a record, which takes 10 ms
 * committed                  after a commit has succeeded
 * failed EXCEPTION           after a commit has failed
 * epoch EPOCH                when its member epoch changes
 * </pre>
 */
public class Committer {
    private static final Duration POLL_TIMEOUT = Duration.ofMillis(5);
    private static final Duration TIME_PER_RECORD = Duration.ofMillis(10);

    private final KafkaConsumer<String, String> consumer;
    private final Map<TopicPartition, OffsetAndMetadata> offsets = new HashMap<>();
    private int epoch = -1;

    private Committer(KafkaConsumer<String, String> consumer) {
        this.consumer = consumer;
    }

    public static void main(String[] args) throws InterruptedException {
        var stdin = Thread.ofVirtual().start(Committer::readStdin);
        try (var consumer = consumer(args[0], args[2])) {
            switch (args[3]) {
                case "subscribe" -> consumer.subscribe(List.of(args[1]));
                case "assign" -> consumer.assign(partitions(consumer, args[1]));
                default -> throw new IllegalArgumentException(args[3]);
            }
            var committer = new Committer(consumer);
            Runnable commit = switch (args[4]) {
                case "sync" -> committer::commitSync;
                case "async" -> committer::commitAsync;
                default -> throw new IllegalArgumentException(args[4]);
            };
            while (stdin.isAlive()) {
                committer.process(consumer.poll(POLL_TIMEOUT));
                committer.reportEpoch();
                if (!committer.offsets.isEmpty()) {
                    commit.run();
                }
            }
        }
    }

    private void process(ConsumerRecords<String, String> records) throws InterruptedException {
        for (var record : records) {
            Thread.sleep(TIME_PER_RECORD);
            var partition = new TopicPartition(record.topic(), record.partition());
            offsets.put(partition, new OffsetAndMetadata(record.offset() + 1));
            System.out.println("record " + record.partition() + " " + record.offset());
        }
    }

    private void reportEpoch() {
        int current = consumer.groupMetadata().generationId();
        if (current != epoch) {
            epoch = current;
            System.out.println("epoch " + epoch);
        }
    }

    private void commitSync() {
        try {
            consumer.commitSync(offsets);
            reportCommit(null);
        } catch (KafkaException error) {
            reportCommit(error);
        }
    }

    private void commitAsync() {
        consumer.commitAsync(offsets, (_, error) -> reportCommit(error));
    }

    private static void reportCommit(Exception error) {
        System.out.println(error == null ? "committed" : "failed " + error);
    }

    private static KafkaConsumer<String, String> consumer(String bootstrap, String group) {
        Map<String, Object> settings = Map.of(
                "bootstrap.servers", bootstrap,
                "group.id", group,
                "group.protocol", "consumer",
                "enable.auto.commit", false,
                "auto.offset.reset", "earliest",
                "max.poll.records", 10);
        return new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
    }

    private static List<TopicPartition> partitions(KafkaConsumer<?, ?> consumer, String topic) {
        return consumer.partitionsFor(topic).stream().map(info -> new TopicPartition(topic, info.partition())).toList();
    }

    private static void readStdin() {
        try {
            System.in.readAllBytes();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }
}
