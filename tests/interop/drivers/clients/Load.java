import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Random;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.atomic.AtomicLongArray;
import java.util.concurrent.locks.LockSupport;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * The client of benchmark.py: a producer and a consumer group with the default settings. Usage: Load BOOTSTRAP TOPIC
 *
 * <p>Each line of stdin starts a phase, and has the form RATE SECONDS MAX_EVENTS. A rate of 0 means no limit. When all
 * events of the phase have been acknowledged and read, the program prints its results as one line of JSON.
 */
public final class Load {
    private static final int VALUE_BYTES = 1024;
    private static final int KEYS = 100_000;
    private static final long NANOS_PER_MILLI = 1_000_000;
    private static final Duration DRAIN_TIMEOUT = Duration.ofMinutes(2);

    private final String topic;
    private final KafkaProducer<String, byte[]> producer;
    private final KafkaConsumer<byte[], byte[]> consumer;
    /** The delays until the consumer has received the events of the current phase. */
    private volatile Delays received;

    private Load(String bootstrap, String topic) {
        this.topic = topic;
        producer = new KafkaProducer<>(
            Map.of("bootstrap.servers", bootstrap), new StringSerializer(), new ByteArraySerializer());
        consumer = new KafkaConsumer<>(
            Map.of("bootstrap.servers", bootstrap, "group.id", "load", "auto.offset.reset", "earliest"),
            new ByteArrayDeserializer(), new ByteArrayDeserializer());
    }

    public static void main(String[] args) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> fail(error));
        var load = new Load(args[0], args[1]);
        load.startConsumer();
        var stdin = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = stdin.readLine()) != null; ) {
            String[] words = line.split(" ");
            load.runPhase(Long.parseLong(words[0]), Double.parseDouble(words[1]), Long.parseLong(words[2]));
        }
    }

    private static void fail(Throwable error) {
        error.printStackTrace();
        Runtime.getRuntime().halt(1);
    }

    /** Joins the group, and then keeps reading on another thread. */
    private void startConsumer() {
        consumer.subscribe(List.of(topic));
        while (consumer.assignment().isEmpty()) {
            consumer.poll(Duration.ofMillis(100));
        }
        var thread = new Thread(this::consume);
        thread.setDaemon(true);
        thread.start();
    }

    private void consume() {
        while (true) {
            for (var event : consumer.poll(Duration.ofSeconds(1))) {
                received.add(ByteBuffer.wrap(event.value()).getLong());
            }
        }
    }

    private void runPhase(long rate, double seconds, long maxEvents) {
        var acknowledged = new Delays();
        received = new Delays();
        // `send` copies the value, so all events can share this array.
        var value = new byte[VALUE_BYTES];
        new Random(0).nextBytes(value);

        long start = System.nanoTime();
        long sent = 0;
        while (sent < maxEvents && secondsSince(start) < seconds) {
            // A delay counts from when the event was due, so it includes the time for which `send` was blocked.
            long due = rate == 0 ? System.nanoTime() : start + sent * 1000 / rate * NANOS_PER_MILLI;
            sleepUntil(due);
            ByteBuffer.wrap(value).putLong(due);
            producer.send(new ProducerRecord<>(topic, "key-" + sent % KEYS, value), (metadata, error) -> {
                if (error != null) {
                    fail(error);
                }
                acknowledged.add(due);
            });
            sent++;
        }
        producer.flush();
        waitUntilReceived(sent);

        System.out.printf(
            Locale.ROOT,
            "{\"events\": %d, \"rate\": %f, \"ack_p50\": %f, \"ack_p99\": %f, \"read_p50\": %f, \"read_p99\": %f}%n",
            sent, sent / secondsSince(start), acknowledged.quantileMillis(0.5), acknowledged.quantileMillis(0.99),
            received.quantileMillis(0.5), received.quantileMillis(0.99));
    }

    private void waitUntilReceived(long sent) {
        long start = System.nanoTime();
        while (received.count() != sent) {
            if (secondsSince(start) > DRAIN_TIMEOUT.toSeconds()) {
                throw new IllegalStateException("received " + received.count() + " of " + sent + " events");
            }
            LockSupport.parkNanos(NANOS_PER_MILLI);
        }
    }

    private static void sleepUntil(long nanoTime) {
        while (nanoTime - System.nanoTime() > 0) {
            LockSupport.parkNanos(nanoTime - System.nanoTime());
        }
    }

    private static double secondsSince(long nanoTime) {
        return (System.nanoTime() - nanoTime) / 1e9;
    }

    /** A histogram with buckets of 0.1 ms. The last bucket has all delays of 100 s or more. */
    private static final class Delays {
        private static final long BUCKET_NANOS = 100_000;

        private final AtomicLongArray buckets = new AtomicLongArray(1_000_001);
        private final AtomicLong count = new AtomicLong();

        /** Adds the time that has passed since `due`. */
        void add(long due) {
            long bucket = (System.nanoTime() - due) / BUCKET_NANOS;
            buckets.incrementAndGet((int) Math.min(bucket, buckets.length() - 1));
            count.incrementAndGet();
        }

        long count() {
            return count.get();
        }

        /** Returns the upper end of the bucket that contains the quantile. */
        double quantileMillis(double quantile) {
            long seen = 0;
            int bucket = 0;
            while (seen < quantile * count()) {
                seen += buckets.get(bucket);
                bucket++;
            }
            return (double) bucket * BUCKET_NANOS / NANOS_PER_MILLI;
        }
    }
}
