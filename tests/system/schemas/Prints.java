import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.SerializationFeature;
import io.confluent.kafka.schemaregistry.protobuf.ProtobufSchema;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import org.apache.flink.avro.registry.confluent.shaded.io.confluent.kafka.schemaregistry.avro.AvroSchema;

/**
 * Reads a schema of the format in its argument from each line. Writes a line of JSON with its prints, or with an `error`.
 *
 * <p>Maven Central has Confluent's classes only within other jars: Flink's has those for Avro, and Pinot's those for Protobuf.
 * That for JSON Schema prints with Jackson, which stands in for it.
 */
public class Prints {
    static final ObjectMapper JSON = new ObjectMapper().enable(DeserializationFeature.USE_BIG_DECIMAL_FOR_FLOATS);

    public static void main(String[] arguments) throws Exception {
        for (var input = new Scanner(System.in, "UTF-8"); input.hasNextLine(); ) {
            var prints = new LinkedHashMap<String, String>();
            try {
                print(arguments[0], input.nextLine(), prints);
            } catch (RuntimeException invalid) {
                prints.put("error", invalid.toString());
            }
            System.out.write(JSON.writeValueAsBytes(prints));
            System.out.println();
        }
    }

    static void print(String format, String text, Map<String, String> prints) throws Exception {
        switch (format) {
            case "AVRO" -> {
                var isNew = true;
                var schema = new AvroSchema(text, List.of(), Map.of(), null, isNew);
                prints.put("canonical", schema.canonicalString());
                prints.put("normalized", schema.normalize().canonicalString());
            }
            case "PROTOBUF" -> {
                var schema = new ProtobufSchema(text);
                prints.put("canonical", schema.canonicalString());
                prints.put("from its descriptor", new ProtobufSchema(schema.toDescriptor()).canonicalString());
            }
            default -> {
                var sorting = JSON.writer(SerializationFeature.ORDER_MAP_ENTRIES_BY_KEYS);
                prints.put("canonical", JSON.writeValueAsString(JSON.readTree(text)));
                prints.put("normalized", sorting.writeValueAsString(JSON.readValue(text, Object.class)));
            }
        }
    }
}
