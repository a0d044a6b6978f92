import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Billing correct|no-transaction|uncommitted BOOTSTRAP INSTANCE writes an invoice for each order, for the tests of `kauri fault-test`. */
public class Billing {
    public static void main(String[] arguments) {
        // The threads of the clients must not keep a failed process alive.
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        boolean isTransactional = !arguments[0].equals("no-transaction");
        Map<String, Object> config = new HashMap<>(Map.of(
            "bootstrap.servers", arguments[1],
            "group.id", "billing",
            "group.protocol", "consumer",
            "group.instance.id", "billing-" + arguments[2],
            "auto.offset.reset", "earliest",
            "enable.auto.commit", false));
        if (!arguments[0].equals("uncommitted")) config.put("isolation.level", "read_committed");
        if (isTransactional) config.put("transactional.id", "billing-" + arguments[2]);
        var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer());
        var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer());
        if (isTransactional) producer.initTransactions();
        consumer.subscribe(List.of("orders"));
        while (true) {
            var orders = consumer.poll(Duration.ofMillis(200));
            if (orders.isEmpty()) continue;
            var membership = consumer.groupMetadata();
            if (isTransactional) producer.beginTransaction();
            orders.forEach(order -> producer.send(new ProducerRecord<>("invoices", order.value())));
            producer.flush();
            if (isTransactional) {
                producer.sendOffsetsToTransaction(orders.nextOffsets(), membership);
                producer.commitTransaction();
            } else {
                consumer.commitSync();
            }
        }
    }
}
