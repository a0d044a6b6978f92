// Throughput BOOTSTRAP NAME STATE: Kafka Streams' side of `kauri-streams-tests benchmark`. It counts the keys of the
// topic NAME-in into NAME-out, exactly once, and otherwise with the default settings.

import java.util.Map;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.StreamsConfig;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.Produced;

public class Throughput {
    public static void main(String[] arguments) {
        String name = arguments[1];
        StreamsBuilder builder = new StreamsBuilder();
        builder.stream(name + "-in", Consumed.with(Serdes.String(), Serdes.String()))
            .groupByKey().count().toStream().to(name + "-out", Produced.with(Serdes.String(), Serdes.Long()));
        new KafkaStreams(builder.build(), new StreamsConfig(Map.of(
            "application.id", name,
            "bootstrap.servers", arguments[0],
            "processing.guarantee", "exactly_once_v2",
            "state.dir", arguments[2]))).start();
    }
}
