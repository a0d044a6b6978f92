import java.util.HexFormat;
import java.util.Scanner;
import org.apache.flink.avro.registry.confluent.shaded.io.confluent.kafka.schemaregistry.avro.AvroSchema;
import org.apache.flink.avro.registry.confluent.shaded.io.confluent.kafka.schemaregistry.client.CachedSchemaRegistryClient;

/**
 * Keys URL register|look-up: reads lines with a subject, a tab and an Avro schema. Prints the first five bytes of a key.
 *
 * <p>It makes the calls of KafkaAvroSerializer, which Maven Central lacks. The other bytes do not depend on the registry.
 */
public class Keys {
    public static void main(String[] arguments) throws Exception {
        var client = new CachedSchemaRegistryClient(arguments[0], 100);
        for (var input = new Scanner(System.in, "UTF-8"); input.hasNextLine(); ) {
            var words = input.nextLine().split("\t");
            var schema = new AvroSchema(words[1]);
            var id = arguments[1].equals("register") ? client.register(words[0], schema) : client.getId(words[0], schema);
            System.out.println("00" + HexFormat.of().toHexDigits(id));
        }
    }
}
