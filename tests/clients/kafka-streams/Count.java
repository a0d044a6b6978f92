// Count BOOTSTRAP INPUT OUTPUT ID: Kafka Streams, exactly once, as a copier of ../README.md. It repartitions the
// numbers by their remainder modulo 7, counts them in a store, and writes each number with its count.

import java.util.Map;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.StreamsConfig;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.Grouped;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.kstream.Produced;

public class Count {
    public static void main(String[] arguments) {
        var text = Serdes.String();
        StreamsBuilder builder = new StreamsBuilder();
        builder.stream(arguments[1], Consumed.with(text, text))
            .groupBy((key, number) -> Long.toString(Long.parseLong(number) % 7), Grouped.with(text, text))
            .aggregate(() -> "0 0", (key, number, last) -> number + " " + (Long.parseLong(last.split(" ")[1]) + 1), Materialized.with(text, text))
            .toStream()
            .to(arguments[2], Produced.with(text, text));
        KafkaStreams streams = new KafkaStreams(builder.build(), new StreamsConfig(Map.of(
            "application.id", "count",
            "bootstrap.servers", arguments[0],
            "processing.guarantee", "exactly_once_v2",
            "state.dir", System.getenv("KAURI_STATE"),
            // Every update reaches the output.
            "statestore.cache.max.bytes", 0,
            "session.timeout.ms", 10_000)));
        streams.setStateListener((state, before) -> {
            if (state == KafkaStreams.State.ERROR) {
                Runtime.getRuntime().halt(1);
            }
        });
        Runtime.getRuntime().addShutdownHook(new Thread(streams::close));
        streams.start();
    }
}
