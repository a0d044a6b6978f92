import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.lang.management.GarbageCollectorMXBean;
import java.lang.management.ManagementFactory;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicReference;
import java.util.concurrent.atomic.LongAdder;
import java.util.concurrent.locks.LockSupport;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.Callback;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * The race's load from Kafka's Java clients. It runs for the whole race, so that its JVM is as warm as Kafka's.
 *
 * <p>Each line of standard input is one run: BOOTSTRAP TOPIC VALUES SECONDS RATE PRODUCERS GROUPS [KEY=VALUE...]. VALUES
 * is a file with one value per line. RATE is records per second of a single producer, or 0 for as many as possible.
 * Each of the GROUPS consumer groups has one member, which reads everything meanwhile. The rest configures the
 * producers. Each run prints one line of JSON.
 */
public class Load {
    static final ExecutorService THREADS = Executors.newCachedThreadPool();

    final String bootstrap, topic;
    final byte[][] values;
    final long nanos, rate;
    final long[] latencies;
    final LongAdder records = new LongAdder(), bytes = new LongAdder();
    /** The bytes that the producers took in the second half of the time, when their buffers were full. */
    final LongAdder lateBytes = new LongAdder();
    /** The number of records in the topic, once all are written. */
    final CompletableFuture<Long> total = new CompletableFuture<>();
    final AtomicReference<Exception> failure = new AtomicReference<>();
    final Callback check = (metadata, error) -> failure.compareAndSet(null, error);

    public static void main(String[] unused) throws Exception {
        var input = new BufferedReader(new InputStreamReader(System.in));
        try {
            for (String line; (line = input.readLine()) != null; ) {
                String[] words = line.split(" ");
                System.out.println(new Load(words).run(Integer.parseInt(words[5]), Integer.parseInt(words[6]), words));
            }
        } finally {
            THREADS.shutdownNow();
        }
    }

    Load(String[] words) throws Exception {
        bootstrap = words[0];
        topic = words[1];
        values = Files.readAllLines(Path.of(words[2])).stream().map(String::getBytes).toArray(byte[][]::new);
        nanos = (long) (Double.parseDouble(words[3]) * 1e9);
        rate = Long.parseLong(words[4]);
        latencies = new long[(int) (rate * nanos / 1_000_000_000)];
    }

    String run(int producerCount, int groups, String[] words) throws Exception {
        var settings = new Properties();
        settings.put("bootstrap.servers", bootstrap);
        Arrays.stream(words).skip(7).map(word -> word.split("=")).forEach(pair -> settings.put(pair[0], pair[1]));
        var producers = new ArrayList<KafkaProducer<byte[], byte[]>>();
        for (int number = 0; number < producerCount; number++) {
            producers.add(new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer()));
        }
        for (var producer : producers) {
            producer.send(new ProducerRecord<>(topic, values[0])).get();
        }
        var joined = new CountDownLatch(groups);
        var readers = new ArrayList<Future<Long>>();
        for (int number = 0; number < groups; number++) {
            String group = topic + "-" + number;
            readers.add(THREADS.submit(() -> read(group, joined)));
        }
        joined.await();
        // The first collection after a run at full speed can pause this JVM for 100 to 200 ms.
        System.gc();

        var compiler = ManagementFactory.getCompilationMXBean();
        long compiled = compiler.getTotalCompilationTime();
        double retries = retries(producers);
        long paused = pausedMillis(), began = System.nanoTime();
        var writers = producers.stream().map(producer -> THREADS.submit(() -> write(producer, began))).toList();
        for (var writer : writers) {
            writer.get();
        }
        long ended = System.nanoTime();
        paused = pausedMillis() - paused;
        if (failure.get() != null) {
            throw failure.get();
        }
        total.complete(records.sum() + producerCount);
        for (var reader : readers) {
            ended = Math.max(ended, reader.get());
        }
        compiled = compiler.getTotalCompilationTime() - compiled;
        retries = retries(producers) - retries;
        producers.forEach(KafkaProducer::close);
        Arrays.sort(latencies);
        var percentiles = Arrays.stream(rate > 0 ? new double[] {0.5, 0.95, 0.99, 0.999, 1} : new double[0])
                .map(share -> latencies[(int) (share * (latencies.length - 1))] / 1e6);
        return "{\"records\": " + records + ", \"bytes\": " + bytes + ", \"seconds\": " + (ended - began) / 1e9
                + ", \"late_bytes\": " + lateBytes + ", \"retries\": " + retries + ", \"compiling_ms\": " + compiled
                + ", \"paused_ms\": " + paused + ", \"latency_ms\": " + Arrays.toString(percentiles.toArray()) + "}";
    }

    static double retries(List<KafkaProducer<byte[], byte[]>> producers) {
        return producers.stream().flatMap(producer -> producer.metrics().values().stream())
                .filter(it -> it.metricName().name().equals("record-retry-total") && it.metricName().group().equals("producer-metrics"))
                .mapToDouble(it -> (Double) it.metricValue()).sum();
    }

    static long pausedMillis() {
        return ManagementFactory.getGarbageCollectorMXBeans().stream().mapToLong(GarbageCollectorMXBean::getCollectionTime).sum();
    }

    void write(KafkaProducer<byte[], byte[]> producer, long began) {
        long sent = 0, sentBytes = 0, earlyBytes = 0;
        for (; rate > 0 ? sent < latencies.length : sent % 256 != 0 || System.nanoTime() - began < nanos; sent++) {
            byte[] value = values[(int) (sent % values.length)];
            if (sent % 256 == 0 && System.nanoTime() - began < nanos / 2) {
                earlyBytes = sentBytes;
            }
            sentBytes += value.length;
            if (rate == 0) {
                producer.send(new ProducerRecord<>(topic, value), check);
                continue;
            }
            // An open loop: the latency of a record starts when it is due.
            int number = (int) sent;
            long due = began + sent * 1_000_000_000 / rate;
            while (System.nanoTime() < due) {
                LockSupport.parkNanos(500_000);
            }
            producer.send(new ProducerRecord<>(topic, value), (metadata, error) -> {
                check.onCompletion(metadata, error);
                latencies[number] = System.nanoTime() - due;
            });
        }
        producer.flush();
        records.add(sent);
        bytes.add(sentBytes);
        lateBytes.add(sentBytes - earlyBytes);
    }

    /** Reads all partitions until it has `total` records, and returns that moment. */
    long read(String group, CountDownLatch joined) {
        Map<String, Object> settings = Map.of("bootstrap.servers", bootstrap, "group.id", group, "auto.offset.reset", "earliest");
        try (var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            consumer.subscribe(List.of(topic));
            long read = 0;
            try {
                while (read == 0) {
                    read += consumer.poll(Duration.ofMillis(10)).count();
                }
            } finally {
                joined.countDown();
            }
            while (read < total.getNow(Long.MAX_VALUE)) {
                read += consumer.poll(Duration.ofMillis(10)).count();
            }
            return System.nanoTime();
        }
    }
}
