import java.util.*;
import org.apache.kafka.common.config.ConfigDef;
import org.apache.kafka.connect.connector.Task;
import org.apache.kafka.connect.sink.*;
import org.apache.kafka.connect.source.*;

/** The smallest connectors for Java's Connect, which comes without any. rest.py needs some to ask about. */
public class Plain {
    static final ConfigDef SETTINGS = new ConfigDef().define("topic", ConfigDef.Type.STRING, "", ConfigDef.Importance.HIGH, "The topic.");

    public static class Source extends SourceConnector {
        Map<String, String> settings;

        public String version() { return "1"; }
        public ConfigDef config() { return SETTINGS; }
        public void start(Map<String, String> settings) { this.settings = settings; }
        public void stop() {}
        public Class<? extends Task> taskClass() { return Writer.class; }
        public List<Map<String, String>> taskConfigs(int count) { return List.of(settings); }
    }

    /** Writes three records after each start. */
    public static class Writer extends SourceTask {
        String topic;
        int line;

        public String version() { return "1"; }
        public void start(Map<String, String> settings) { topic = settings.get("topic"); }
        public void stop() {}

        public List<SourceRecord> poll() throws InterruptedException {
            Thread.sleep(50);
            return line == 3 ? null : List.of(new SourceRecord(Map.of("file", "a"), Map.of("line", ++line), topic, null, "text"));
        }
    }

    public static class Sink extends SinkConnector {
        Map<String, String> settings;

        public String version() { return "1"; }
        public ConfigDef config() { return SETTINGS; }
        public void start(Map<String, String> settings) { this.settings = settings; }
        public void stop() {}
        public Class<? extends Task> taskClass() { return Reader.class; }
        public List<Map<String, String>> taskConfigs(int count) { return Collections.nCopies(count, settings); }
    }

    public static class Reader extends SinkTask {
        public String version() { return "1"; }
        public void start(Map<String, String> settings) {}
        public void stop() {}
        public void put(Collection<SinkRecord> records) {}
    }
}
