// Copy BOOTSTRAP INPUT OUTPUT ID: Flink with an EXACTLY_ONCE sink, as a copier of ../README.md. A new process starts
// from the last checkpoint, and commits the transactions that the old one prepared.

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Comparator;
import java.util.Map;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

public class Copy {
    public static void main(String[] arguments) throws Exception {
        Path state = Files.createDirectories(Path.of(System.getenv("KAURI_STATE")));
        Configuration settings = Configuration.fromMap(Map.of(
            "parallelism.default", "2",
            "execution.checkpointing.interval", "500ms",
            "execution.checkpointing.dir", state.toUri().toString(),
            "execution.checkpointing.externalized-checkpoint-retention", "RETAIN_ON_CANCELLATION"));
        try (var files = Files.walk(state)) {
            files.filter(file -> file.endsWith("_metadata"))
                .max(Comparator.comparing(file -> file.toFile().lastModified()))
                .ifPresent(file -> settings.setString("execution.state-recovery.path", file.getParent().toUri().toString()));
        }
        var source = KafkaSource.<String>builder()
            .setBootstrapServers(arguments[0])
            .setTopics(arguments[1])
            .setValueOnlyDeserializer(new SimpleStringSchema());
        var records = KafkaRecordSerializationSchema.<String>builder().setTopic(arguments[2]).setValueSerializationSchema(new SimpleStringSchema());
        var sink = KafkaSink.<String>builder()
            .setBootstrapServers(arguments[0])
            .setRecordSerializer(records.build())
            .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
            .setTransactionalIdPrefix(arguments[3])
            .setProperty("transaction.timeout.ms", "600000");
        var environment = StreamExecutionEnvironment.getExecutionEnvironment(settings);
        environment.fromSource(source.build(), WatermarkStrategy.noWatermarks(), "input").uid("input").sinkTo(sink.build()).uid("output");
        environment.execute();
    }
}
