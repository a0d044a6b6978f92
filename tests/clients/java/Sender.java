import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/** A producer with Kafka's own client that prints each record and its delivery report; see ../README.md. */
public class Sender {
    private static final String NAME = System.getenv("KAURI_SENDER");
    /** How many partitions to write to, by topic. */
    private static final Map<String, Integer> wanted = new ConcurrentHashMap<>();
    private static KafkaProducer<byte[], byte[]> producer;
    private static long number;

    private static synchronized void say(String line) {
        System.out.println(line);
        System.out.flush();
    }

    private static synchronized long next(String topic, int partition) {
        number++;
        say("sent " + number + " " + topic + " " + partition);
        return number;
    }

    private static void send(String topic, int partition) {
        long own = next(topic, partition);
        byte[] value = (NAME + " " + own).getBytes(StandardCharsets.UTF_8);
        // Waits until the partition is known.
        producer.send(new ProducerRecord<>(topic, partition, null, value), (metadata, error) ->
                say(error == null ? "delivered " + own + " " + metadata.offset() : "failed " + own + " " + error.getClass().getSimpleName()));
    }

    private static void write(String topic, int partition) {
        try {
            while (wanted.get(topic) > partition) {
                for (int i = 0; i < 8; i++) {
                    send(topic, partition);
                    Thread.sleep(1);
                }
                Thread.sleep(400);
            }
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        }
    }

    public static void main(String[] arguments) throws Exception {
        var bytes = new ByteArraySerializer();
        Map<String, Object> config = Map.of(
                "bootstrap.servers", System.getenv("KAURI_BOOTSTRAP"),
                "linger.ms", 0,
                "request.timeout.ms", 10_000,
                "delivery.timeout.ms", 60_000);
        producer = new KafkaProducer<>(config, bytes, bytes);
        var threads = new HashMap<String, Thread>();
        var input = new BufferedReader(new InputStreamReader(System.in));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            String[] words = line.split(" ");
            String topic = words[0];
            int count = Integer.parseInt(words[1]);
            wanted.put(topic, count);
            say("told " + line);
            for (int i = 0; i < count; i++) {
                int partition = i;
                threads.computeIfAbsent(topic + " " + partition, name -> {
                    var thread = new Thread(() -> write(topic, partition));
                    thread.start();
                    return thread;
                });
            }
        }
        wanted.replaceAll((topic, count) -> 0);
        for (Thread thread : threads.values()) {
            thread.join();
        }
        // Waits for all records in flight.
        producer.close();
    }
}
