import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.UncheckedIOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Future;
import java.util.stream.Collectors;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Usage: Client GROUP_PROTOCOL COMMAND BOOTSTRAP ARGUMENT... See client.py for the commands. */
public record Client(String protocol, String bootstrap) {
    private static final String PADDING = " ".repeat(200);
    private static final Duration POLL_TIMEOUT = Duration.ofMillis(100);

    public static void main(String[] args) throws Exception {
        var client = new Client(args[0], args[2]);
        switch (args[1]) {
            case "produce" -> client.produce(args[3]);
            case "consume" -> client.consume(args[3], args[4]);
            case "pipeline" -> client.pipeline(args[3], args[4], args[5]);
            default -> throw new IllegalArgumentException(args[1]);
        }
    }

    private void produce(String topic) throws Exception {
        var stdin = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = stdin.readLine()) != null; ) {
            String[] words = line.split(" ");
            int first = Integer.parseInt(words[1]), end = Integer.parseInt(words[2]);
            var futures = new ArrayList<Future<RecordMetadata>>();
            try (var producer = producer("compression.type", words[0])) {
                for (int number = first; number < end; number++) {
                    futures.add(producer.send(new ProducerRecord<>(topic, "" + number, number + PADDING)));
                    if (number == first + (end - first) / 4) {
                        producer.flush();
                        System.out.println("sending " + first);
                    }
                    Thread.sleep(2);
                }
                for (var future : futures) {
                    future.get();
                }
            }
            System.out.println("acknowledged " + first);
        }
    }

    private void consume(String topic, String group) {
        var stdin = watchStdin();
        try (var consumer = consumer(group, Map.of())) {
            consumer.subscribe(List.of(topic));
            String assigned = null;
            while (stdin.isAlive()) {
                consumer.poll(POLL_TIMEOUT).forEach(record -> System.out.println("record " + record.key()));
                var indexes = consumer.assignment().stream().map(partition -> "" + partition.partition());
                String current = indexes.sorted().collect(Collectors.joining(" "));
                if (!current.equals(assigned)) {
                    assigned = current;
                    System.out.println("assigned " + assigned);
                }
            }
        }
    }

    private void pipeline(String input, String output, String id) {
        var stdin = watchStdin();
        var settings = Map.of("enable.auto.commit", "false", "isolation.level", "read_committed");
        int transactions = 0;
        while (stdin.isAlive()) {
            try (var producer = producer("transactional.id", id); var consumer = consumer(id, settings)) {
                producer.initTransactions();
                consumer.subscribe(List.of(input));
                while (stdin.isAlive()) {
                    var records = consumer.poll(POLL_TIMEOUT);
                    if (records.isEmpty()) {
                        continue;
                    }
                    producer.beginTransaction();
                    records.forEach(r -> producer.send(new ProducerRecord<>(output, r.key(), r.value())));
                    producer.sendOffsetsToTransaction(records.nextOffsets(), consumer.groupMetadata());
                    producer.flush();
                    if (++transactions % 3 == 0) {
                        producer.abortTransaction();
                        records.partitions().forEach(p -> consumer.seek(p, records.records(p).get(0).offset()));
                    } else {
                        producer.commitTransaction();
                        System.out.println("committed " + records.count());
                    }
                }
            } catch (KafkaException error) {
                error.printStackTrace();
                System.out.println("restarted");
            }
        }
    }

    private KafkaProducer<String, String> producer(String setting, String value) {
        Map<String, Object> settings = Map.of("bootstrap.servers", bootstrap, setting, value);
        return new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
    }

    private KafkaConsumer<String, String> consumer(String group, Map<String, String> extra) {
        var settings = new HashMap<String, Object>(extra);
        settings.putAll(Map.of("bootstrap.servers", bootstrap, "group.protocol", protocol));
        settings.putAll(Map.of("group.id", group, "auto.offset.reset", "earliest"));
        return new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
    }

    /** Returns a thread that ends when stdin is closed. */
    private static Thread watchStdin() {
        var thread = new Thread(() -> {
            try {
                System.in.readAllBytes();
            } catch (IOException error) {
                throw new UncheckedIOException(error);
            }
        });
        thread.setDaemon(true);
        thread.start();
        return thread;
    }
}
