import java.util.Properties;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.errors.StreamsUncaughtExceptionHandler.StreamThreadExceptionResponse;

/**
 * Usage: Count BOOTSTRAP INPUT OUTPUT STATE_DIRECTORY
 *
 * <p>Counts the values of INPUT exactly once with Kafka Streams, until stdin is closed. The count uses a repartition
 * topic and a changelog topic.
 */
public class Count {
    public static void main(String[] args) throws Exception {
        var settings = new Properties();
        settings.put("bootstrap.servers", args[0]);
        settings.put("application.id", "count");
        settings.put("processing.guarantee", "exactly_once_v2");
        settings.put("state.dir", args[3]);
        settings.put("default.key.serde", Serdes.StringSerde.class);
        settings.put("default.value.serde", Serdes.StringSerde.class);
        // A Streams instance does not leave its group, so its successor would wait 45 seconds.
        settings.put("session.timeout.ms", 6000);
        settings.put("heartbeat.interval.ms", 1000);

        var builder = new StreamsBuilder();
        var counts = builder.<String, String>stream(args[1]).groupBy((key, value) -> value).count();
        counts.toStream().mapValues(count -> count.toString()).to(args[2]);
        try (var streams = new KafkaStreams(builder.build(), settings)) {
            streams.setUncaughtExceptionHandler(error -> {
                System.out.println("failed " + error);
                return StreamThreadExceptionResponse.SHUTDOWN_CLIENT;
            });
            streams.start();
            System.in.readAllBytes();
        }
    }
}
