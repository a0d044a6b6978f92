// Spark reads a topic with read_committed: it skips aborted records and ends at the last stable offset. Then its sink writes
// what it read. The cluster is KAURI_BOOTSTRAP.

import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;
import org.apache.spark.sql.Dataset;
import org.apache.spark.sql.Encoders;
import org.apache.spark.sql.Row;
import org.apache.spark.sql.SparkSession;

public class Stable {
    static final String BOOTSTRAP = System.getenv("KAURI_BOOTSTRAP");

    public static void main(String[] arguments) throws Exception {
        try (Admin admin = Admin.create(Map.of("bootstrap.servers", BOOTSTRAP))) {
            admin.createTopics(List.of(new NewTopic("input", 1, (short) 3), new NewTopic("output", 1, (short) 3))).all().get();
        }
        SparkSession spark = SparkSession.builder().master("local[1]").config("spark.log.level", "ERROR")
            .config("spark.ui.enabled", false).config("spark.driver.host", "127.0.0.1").getOrCreate();
        try (var first = producer("first"); var second = producer("second")) {
            write(first, "committed").commitTransaction();
            write(first, "aborted").abortTransaction();
            write(first, "open");
            write(second, "behind").commitTransaction();
            expect(read(spark, "input"), "committed");
            first.commitTransaction();
            // The next transaction begins only after the marker, and an aborted record is the last of the topic.
            write(first, "aborted").abortTransaction();
        }
        read(spark, "input").write().format("kafka").option("kafka.bootstrap.servers", BOOTSTRAP).option("topic", "output").save();
        expect(read(spark, "output"), "committed", "open", "behind");
        spark.stop();
    }

    static KafkaProducer<String, String> producer(String id) {
        var producer = new KafkaProducer<>(Map.of("bootstrap.servers", BOOTSTRAP, "transactional.id", id, "transaction.timeout.ms", 300_000),
            new StringSerializer(), new StringSerializer());
        producer.initTransactions();
        return producer;
    }

    static KafkaProducer<String, String> write(KafkaProducer<String, String> producer, String value) throws Exception {
        producer.beginTransaction();
        producer.send(new ProducerRecord<>("input", value)).get();
        return producer;
    }

    static Dataset<Row> read(SparkSession spark, String topic) {
        return spark.read().format("kafka").option("kafka.bootstrap.servers", BOOTSTRAP).option("subscribe", topic)
            .option("kafka.isolation.level", "read_committed").load().selectExpr("cast(value as string) as value");
    }

    static void expect(Dataset<Row> rows, String... expected) {
        List<String> found = rows.as(Encoders.STRING()).collectAsList();
        if (!found.equals(List.of(expected))) {
            throw new AssertionError("Spark read " + found + " instead of " + List.of(expected));
        }
        System.out.println("Spark read " + found);
    }
}
