import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Logs in with the Java client, once for each line of standard input (tests/clients/README.md). */
public class Login {
    public static void main(String[] arguments) throws Exception {
        var lines = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line; (line = lines.readLine()) != null; ) {
            String[] words = line.split(" ");
            try {
                var login = settings(words[0], words[1], words[2]);
                var values = run(login, words[3], Integer.parseInt(words[4]), words.length > 5 ? words[5] : null);
                System.out.println("read " + String.join(" ", values));
            } catch (Exception error) {
                Throwable cause = error;
                while (cause.getCause() != null) {
                    cause = cause.getCause();
                }
                System.out.println("error: " + error + ", " + cause);
            }
        }
    }

    static Map<String, Object> settings(String mechanism, String user, String secret) throws Exception {
        Map<String, Object> settings = new HashMap<>();
        settings.put("bootstrap.servers", System.getenv("KAURI_BOOTSTRAP"));
        settings.put("ssl.truststore.type", "PEM");
        settings.put("ssl.truststore.location", System.getenv("KAURI_CA"));
        if (mechanism.equals("TLS")) {
            settings.putAll(Map.of("security.protocol", "SSL", "ssl.keystore.type", "PEM", "ssl.keystore.location", secret));
            return settings;
        }
        String module = (mechanism.equals("PLAIN") ? "plain.Plain" : "scram.Scram")
                + "LoginModule required username=\"" + user + "\" password=\"" + secret + "\";";
        if (mechanism.equals("OAUTHBEARER")) {
            Path file = Files.writeString(Path.of(System.getenv("KAURI_CA")).resolveSibling("java.token"), secret);
            System.setProperty("org.apache.kafka.sasl.oauthbearer.allowed.urls", file.toUri().toString());
            settings.put("sasl.oauthbearer.token.endpoint.url", file.toUri().toString());
            settings.put("sasl.login.callback.handler.class", "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginCallbackHandler");
            module = "oauthbearer.OAuthBearerLoginModule required;";
        }
        settings.put("security.protocol", "SASL_SSL");
        settings.put("sasl.mechanism", mechanism);
        settings.put("sasl.jaas.config", "org.apache.kafka.common.security." + module);
        return settings;
    }

    static List<String> run(Map<String, Object> login, String topic, int count, String transactionalId) throws Exception {
        Map<String, Object> producing = new HashMap<>(login), consuming = new HashMap<>(login);
        if (transactionalId != null) {
            producing.put("transactional.id", transactionalId);
        }
        consuming.putAll(Map.of("group.id", topic, "auto.offset.reset", "earliest", "isolation.level", "read_committed"));
        List<String> values = new ArrayList<>();
        try (var producer = new KafkaProducer<>(producing, new StringSerializer(), new StringSerializer());
                var consumer = new KafkaConsumer<>(consuming, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(topic));
            if (transactionalId != null) {
                producer.initTransactions();
            }
            for (int sent = 0; values.size() < count; sent++) {
                if (sent < count) {
                    if (transactionalId != null) {
                        producer.beginTransaction();
                    }
                    producer.send(new ProducerRecord<>(topic, Integer.toString(sent))).get();
                    if (transactionalId != null) {
                        producer.commitTransaction();
                    }
                    Thread.sleep(100);
                }
                consumer.poll(Duration.ofMillis(10)).forEach(record -> values.add(record.value()));
            }
            consumer.commitSync();
        }
        return values;
    }
}
