// The class that this program replaces is visible only in the client's own package.
package org.apache.kafka.clients.producer.internals;

import java.lang.reflect.Field;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicBoolean;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Forces a race of Kafka's own client: it sends EndTxn ahead of the transaction's batches. The commit must still succeed.
 *
 * <p>The client's sender asks whether batches are incomplete, and then takes a lock to get the next request. A thread that sends
 * and commits between the two makes the answer stale. This program gives that stale answer once.
 */
public class EarlyCommit {
    public static void main(String[] arguments) throws Exception {
        var bootstrap = System.getenv("KAURI_BOOTSTRAP");
        var partition = new TopicPartition("early-commit", 0);
        Map<String, Object> config = Map.of("bootstrap.servers", bootstrap, "transactional.id", "early", "linger.ms", 30000);
        var isForced = new AtomicBoolean();
        try (var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer())) {
            var manager = (TransactionManager) field(producer, "transactionManager").get(producer);
            var accumulator = field(producer, "accumulator").get(producer);
            var isOpen = new AtomicBoolean();
            field(accumulator, "incomplete").set(accumulator, new IncompleteBatches() {
                @Override
                public boolean isEmpty() {
                    // The sender waits here for the commit, and then returns the state from before the send.
                    if (!isOpen.getAndSet(false)) {
                        return super.isEmpty();
                    }
                    isForced.set(true);
                    while (!manager.isCompleting()) {
                        Thread.onSpinWait();
                    }
                    return true;
                }
            });
            producer.initTransactions();
            producer.partitionsFor(partition.topic());
            producer.beginTransaction();
            isOpen.set(true);
            ((Sender) field(producer, "sender").get(producer)).wakeup();
            while (!isForced.get()) {
                Thread.onSpinWait();
            }
            producer.send(new ProducerRecord<>(partition.topic(), partition.partition(), null, "a"));
            producer.commitTransaction();
        }
        config = Map.of("bootstrap.servers", bootstrap, "isolation.level", "read_committed", "auto.offset.reset", "earliest");
        var values = new ArrayList<String>();
        try (var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer())) {
            consumer.assign(List.of(partition));
            // The record and the marker.
            while (consumer.position(partition) < 2) {
                consumer.poll(Duration.ofMillis(200)).forEach(record -> values.add(record.value()));
            }
        }
        if (!values.equals(List.of("a"))) {
            throw new AssertionError("the committed records are " + values);
        }
        System.out.println("a commit ahead of its batches succeeds");
    }

    private static Field field(Object owner, String name) throws NoSuchFieldException {
        var field = owner.getClass().getDeclaredField(name);
        field.setAccessible(true);
        return field;
    }
}
