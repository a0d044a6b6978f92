import java.time.Duration;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.ConsumerRebalanceListener;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.WakeupException;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/** A member of a group with Kafka's own client; see ../README.md. */
public class Member {
    public static void main(String[] arguments) throws Exception {
        Map<String, Object> config = new HashMap<>(Map.of(
                "bootstrap.servers", System.getenv("KAURI_BOOTSTRAP"),
                "group.id", System.getenv("KAURI_GROUP"),
                "auto.offset.reset", "earliest",
                "client.rack", System.getenv().getOrDefault("KAURI_CLIENT_RACK", ""),
                // A partition that was added is found at the next refresh, after 5 minutes by default.
                "metadata.max.age.ms", 30000));
        var protocol = System.getenv("KAURI_PROTOCOL");
        config.putAll(protocol != null
                ? Map.of("group.protocol", protocol)
                : Map.of("session.timeout.ms", 6000, "heartbeat.interval.ms", 2000));
        var bytes = new ByteArrayDeserializer();
        var consumer = new KafkaConsumer<byte[], byte[]>(config, bytes, bytes);
        var main = Thread.currentThread();
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            consumer.wakeup();
            try {
                main.join();
            } catch (InterruptedException e) {
                Thread.currentThread().interrupt();
            }
        }));
        consumer.subscribe(List.of(System.getenv("KAURI_TOPIC")), new ConsumerRebalanceListener() {
            public void onPartitionsAssigned(Collection<TopicPartition> partitions) {}

            public void onPartitionsRevoked(Collection<TopicPartition> partitions) {}

            public void onPartitionsLost(Collection<TopicPartition> partitions) {
                System.out.println("lost");
            }
        });
        try {
            while (true) {
                var lines = new StringBuilder();
                for (ConsumerRecord<byte[], byte[]> record : consumer.poll(Duration.ofMillis(200))) {
                    lines.append(record.partition()).append(' ').append(record.offset()).append('\n');
                }
                System.out.print(lines);
                System.out.flush();
            }
        } catch (WakeupException e) {
            consumer.close();
        }
    }
}
