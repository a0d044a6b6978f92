import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Consumer;
import java.util.function.Function;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/**
 * The Java consumers of tests/benchmarks/groups.py. The input line `NAME consumer|share BOOTSTRAP GROUP TOPIC` starts one,
 * and `NAME` closes it. Each prints `NAME -1 0` when it subscribes, and `NAME PARTITION COUNT` for the records of a poll.
 */
public class GroupSpeed {
    static final Set<String> running = ConcurrentHashMap.newKeySet();

    public static void main(String[] arguments) {
        new BufferedReader(new InputStreamReader(System.in)).lines().map(line -> line.split(" ")).forEach(words -> {
            if (running.remove(words[0])) return;
            running.add(words[0]);
            new Thread(() -> start(words[0], words[1], words[2], words[3], words[4])).start();
        });
        System.exit(0);
    }

    static void start(String name, String type, String bootstrap, String group, String topic) {
        var bytes = new ByteArrayDeserializer();
        if (type.equals("share")) {
            try (var consumer = new KafkaShareConsumer<>(Map.of("bootstrap.servers", bootstrap, "group.id", group), bytes, bytes)) {
                read(name, topic, consumer::subscribe, consumer::poll);
            }
            return;
        }
        Map<String, Object> config = Map.of("bootstrap.servers", bootstrap, "group.id", group, "group.protocol", type);
        try (var consumer = new KafkaConsumer<>(config, bytes, bytes)) {
            read(name, topic, consumer::subscribe, consumer::poll);
        }
    }

    static void read(String name, String topic, Consumer<List<String>> subscribe, Function<Duration, ConsumerRecords<?, ?>> poll) {
        System.out.println(name + " -1 0");
        subscribe.accept(List.of(topic));
        while (running.contains(name)) {
            var records = poll.apply(Duration.ofMillis(50));
            for (var place : records.partitions()) {
                System.out.println(name + " " + place.partition() + " " + records.records(place).size());
            }
        }
    }
}
