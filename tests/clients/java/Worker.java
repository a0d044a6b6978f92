import java.time.Duration;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/** A member of a share group with Kafka's own client; see ../README.md. */
public class Worker {
    static volatile boolean stopping;

    public static void main(String[] arguments) {
        Map<String, Object> config = Map.of(
                "bootstrap.servers", System.getenv("KAURI_BOOTSTRAP"),
                "group.id", System.getenv("KAURI_GROUP"),
                "share.acknowledgement.mode", "explicit");
        var main = Thread.currentThread();
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            stopping = true;
            try {
                main.join();
            } catch (InterruptedException e) {
                Thread.currentThread().interrupt();
            }
        }));
        var bytes = new ByteArrayDeserializer();
        try (var consumer = new KafkaShareConsumer<byte[], byte[]>(config, bytes, bytes)) {
            consumer.subscribe(List.of(System.getenv("KAURI_TOPIC")));
            while (!stopping) {
                var records = consumer.poll(Duration.ofMillis(200));
                var lines = new StringBuilder();
                for (var record : records) {
                    lines.append("got " + record.partition() + " " + record.offset() + "\n");
                    consumer.acknowledge(record, record.offset() % 100 == 0 ? AcknowledgeType.REJECT : AcknowledgeType.ACCEPT);
                }
                var confirmed = new HashSet<Integer>();
                consumer.commitSync().forEach((place, error) -> {
                    if (error.isEmpty()) confirmed.add(place.partition());
                });
                for (var record : records) {
                    if (confirmed.contains(record.partition()) && record.offset() % 100 != 0) {
                        lines.append("accepted " + record.partition() + " " + record.offset() + "\n");
                    }
                }
                System.out.print(lines);
                System.out.flush();
            }
        }
    }
}
