// TransactionSpeed BOOTSTRAP TOPIC: what transactions cost the Java producer. Prints the median milliseconds of a transaction
// of one record, then MB/s of records of 1 KiB without transactions and with a commit every 100 ms. The two alternate
// in short slices, so that the drift of page cache and segment flushing affects both alike.

import java.util.Arrays;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.atomic.AtomicReference;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArraySerializer;

public class TransactionSpeed {
    static final byte[] VALUE = new byte[1024];
    static final int PAIRS = 20, WARM_UP_PAIRS = 4;
    // A slice has this many intervals of 100 ms.
    static final int INTERVALS = 5;

    public static void main(String[] arguments) {
        String topic = arguments[1];
        try (var plain = producer(arguments[0], null); var transactional = producer(arguments[0], "speed")) {
            transactional.initTransactions();
            // The first round warms the JVM up.
            latency(transactional, topic);
            throughputs(plain, transactional, topic, WARM_UP_PAIRS);
            double latency = latency(transactional, topic);
            double[] throughputs = throughputs(plain, transactional, topic, PAIRS);
            System.out.println(latency + " " + throughputs[0] + " " + throughputs[1]);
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
            // Otherwise the client may send EndTxn ahead of the only batch: see docs/guide/transactions.md.
            producer.flush();
            producer.commitTransaction();
            times[number] = (System.nanoTime() - began) / 1e6;
        }
        Arrays.sort(times);
        return times[times.length / 2];
    }

    // MB/s without and with transactions. Each pair of slices swaps their order.
    static double[] throughputs(KafkaProducer<byte[], byte[]> plain, KafkaProducer<byte[], byte[]> transactional, String topic, int pairs) {
        long[] records = new long[2], nanoseconds = new long[2];
        for (int number = 0; number < 2 * pairs; number++) {
            int kind = (number + number / 2) % 2;
            long began = System.nanoTime();
            records[kind] += slice(kind == 0 ? plain : transactional, topic, kind == 1);
            nanoseconds[kind] += System.nanoTime() - began;
        }
        return new double[] {records[0] * VALUE.length * 1e3 / nanoseconds[0], records[1] * VALUE.length * 1e3 / nanoseconds[1]};
    }

    // Returns the number of records, when all are acknowledged.
    static long slice(KafkaProducer<byte[], byte[]> producer, String topic, boolean commits) {
        AtomicReference<Exception> failure = new AtomicReference<>();
        long records = 0;
        for (int interval = 0; interval < INTERVALS; interval++) {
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
        return records;
    }
}
