import java.util.Scanner;
import org.apache.avro.Schema;
import org.apache.avro.SchemaCompatibility;

/** Reads lines with a reader's schema, a tab and a writer's schema. Prints COMPATIBLE, INCOMPATIBLE or INVALID for each. */
public class Verdicts {
    public static void main(String[] arguments) {
        for (var input = new Scanner(System.in); input.hasNextLine(); ) {
            var pair = input.nextLine().split("\t");
            try {
                Schema reader = new Schema.Parser().parse(pair[0]), writer = new Schema.Parser().parse(pair[1]);
                System.out.println(SchemaCompatibility.checkReaderWriterCompatibility(reader, writer).getType());
            } catch (RuntimeException invalid) {
                System.out.println("INVALID");
            }
        }
    }
}
