import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.Properties;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicReference;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.Callback;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * The race's load from Kafka's Java clients. It runs for the whole race, so that its JVM is as warm as Kafka's.
 *
 * <p>Each line of standard input is one run: BOOTSTRAP TOPIC VALUES SECONDS RATE READER [KEY=VALUE...]. VALUES is a file
 * with one value per line. RATE is records per second, or 0 for as many as possible. READER is "tail" for a consumer
 * that reads meanwhile, or "none". The rest configures the producer. Each run prints one line of JSON.
 */
public class Load {
    public static void main(String[] unused) throws Exception {
        var input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            System.out.println(run(line.split(" ")));
        }
    }

    static String run(String[] words) throws Exception {
        String bootstrap = words[0], topic = words[1];
        byte[][] values = Files.readAllLines(Path.of(words[2])).stream().map(String::getBytes).toArray(byte[][]::new);
        long nanos = (long) (Double.parseDouble(words[3]) * 1e9), rate = Long.parseLong(words[4]);
        var settings = new Properties();
        settings.put("bootstrap.servers", bootstrap);
        Arrays.stream(words).skip(6).map(word -> word.split("=")).forEach(pair -> settings.put(pair[0], pair[1]));

        var total = new CompletableFuture<Long>();
        var read = words[5].equals("tail") ? CompletableFuture.runAsync(() -> read(bootstrap, topic, total)) : total;
        var failure = new AtomicReference<Exception>();
        Callback check = (metadata, error) -> failure.compareAndSet(null, error);
        long[] latencies = new long[(int) (rate * nanos / 1_000_000_000)];
        long records = 0, bytes = 0, began;
        try (var producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer())) {
            producer.send(new ProducerRecord<>(topic, values[0])).get();
            began = System.nanoTime();
            for (; rate > 0 ? records < latencies.length : records % 256 != 0 || System.nanoTime() - began < nanos; records++) {
                byte[] value = values[(int) (records % values.length)];
                bytes += value.length;
                if (rate == 0) {
                    producer.send(new ProducerRecord<>(topic, value), check);
                    continue;
                }
                // An open loop: the latency of a record starts when it is due.
                int number = (int) records;
                long due = began + records * 1_000_000_000 / rate;
                while (System.nanoTime() < due) {
                    java.util.concurrent.locks.LockSupport.parkNanos(500_000);
                }
                producer.send(new ProducerRecord<>(topic, value), (metadata, error) -> {
                    check.onCompletion(metadata, error);
                    latencies[number] = System.nanoTime() - due;
                });
            }
            producer.flush();
        }
        if (failure.get() != null) {
            throw failure.get();
        }
        total.complete(records + 1);
        read.get();
        double seconds = (System.nanoTime() - began) / 1e9;
        Arrays.sort(latencies);
        var percentiles = Arrays.stream(rate > 0 ? new double[] {0.5, 0.95, 0.99, 0.999, 1} : new double[0])
                .map(share -> latencies[(int) (share * (latencies.length - 1))] / 1e6);
        return "{\"records\": " + records + ", \"bytes\": " + bytes + ", \"seconds\": " + seconds + ", \"latency_ms\": "
                + Arrays.toString(percentiles.toArray()) + "}";
    }

    /** Reads all partitions until it has `total` records. */
    static void read(String bootstrap, String topic, CompletableFuture<Long> total) {
        var settings = new Properties();
        settings.put("bootstrap.servers", bootstrap);
        try (var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            List<TopicPartition> partitions =
                    consumer.partitionsFor(topic).stream().map(it -> new TopicPartition(topic, it.partition())).toList();
            consumer.assign(partitions);
            consumer.seekToBeginning(partitions);
            for (long records = 0; records < total.getNow(Long.MAX_VALUE); ) {
                records += consumer.poll(Duration.ofMillis(10)).count();
            }
        }
    }
}
