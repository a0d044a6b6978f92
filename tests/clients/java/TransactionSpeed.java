// TransactionSpeed BOOTSTRAP TOPIC: what transactions cost the Java producer. Prints the median milliseconds of a transaction
// of one record, then MB/s of records of 1 KiB without transactions and with a commit every 100 ms.

import java.util.Arrays;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.atomic.AtomicReference;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArraySerializer;

public class TransactionSpeed {
    static final byte[] VALUE = new byte[1024];

    public static void main(String[] arguments) {
        String topic = arguments[1];
        try (var plain = producer(arguments[0], null); var transactional = producer(arguments[0], "speed")) {
            transactional.initTransactions();
            double[] results = new double[3];
            // The first round warms the JVM up.
            for (int round = 0; round < 2; round++) {
                results = new double[] {latency(transactional, topic), throughput(plain, topic, false), throughput(transactional, topic, true)};
            }
            System.out.println(results[0] + " " + results[1] + " " + results[2]);
        }
    }

    static KafkaProducer<byte[], byte[]> producer(String bootstrap, String id) {
        Map<String, Object> settings = new HashMap<>(Map.of("bootstrap.servers", bootstrap, "batch.size", 131072, "linger.ms", 5));
        if (id != null) {
            settings.put("transactional.id", id);
        }
        return new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer());
    }

    static double latency(KafkaProducer<byte[], byte[]> producer, String topic) {
        double[] times = new double[300];
        for (int number = 0; number < times.length; number++) {
            long began = System.nanoTime();
            producer.beginTransaction();
            producer.send(new ProducerRecord<>(topic, number % 6, null, VALUE));
            // Otherwise the client may send EndTxn ahead of the only batch: see docs/transactions.md.
            producer.flush();
            producer.commitTransaction();
            times[number] = (System.nanoTime() - began) / 1e6;
        }
        Arrays.sort(times);
        return times[times.length / 2];
    }

    static double throughput(KafkaProducer<byte[], byte[]> producer, String topic, boolean commits) {
        AtomicReference<Exception> failure = new AtomicReference<>();
        long began = System.nanoTime(), records = 0;
        while (System.nanoTime() - began < 4_000_000_000L) {
            if (commits) {
                producer.beginTransaction();
            }
            for (long opened = System.nanoTime(); System.nanoTime() - opened < 100_000_000L; records++) {
                producer.send(new ProducerRecord<>(topic, VALUE), (stored, error) -> failure.compareAndSet(null, error));
            }
            if (commits) {
                producer.commitTransaction();
            }
        }
        producer.flush();
        if (failure.get() != null) {
            throw new IllegalStateException(failure.get());
        }
        return records * VALUE.length * 1e3 / (System.nanoTime() - began);
    }
}
