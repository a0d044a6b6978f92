// Oracle FIRST_SEED SEEDS RECORDS: runs seeded inputs through Kafka Streams' TopologyTestDriver, and prints them with
// their results. client/streams/tests/driver/oracle.rs replays that with the same topologies.
//
//   case NAME SIZE STEP GRACE     SIZE is also the gap of sessions, the difference of joins and the interval of timers
//   > TOPIC KEY VALUE TIMESTAMP   an input; - is null
//   < KEY VALUE TIMESTAMP         a result of the last input

import java.nio.file.Files;
import java.time.Duration;
import java.util.*;
import java.util.function.Function;
import org.apache.kafka.common.serialization.*;
import org.apache.kafka.common.utils.Bytes;
import org.apache.kafka.streams.*;
import org.apache.kafka.streams.kstream.*;
import org.apache.kafka.streams.processor.PunctuationType;
import org.apache.kafka.streams.processor.api.*;
import org.apache.kafka.streams.processor.api.Record;
import org.apache.kafka.streams.state.*;

public class Oracle {
    static final Serde<String> TEXT = Serdes.String();
    static final Serde<Long> NUMBER = Serdes.Long();

    /** Depends on the order of its arguments, and of its calls. */
    static Long mix(Long one, Long other) {
        return ((one == null ? 3 : one) * 31 + (other == null ? 7 : other)) % 10007;
    }

    /** Names both records of a join. */
    static Long pair(Long left, Long right) {
        return left * 1000 + (right == null ? 0 : right);
    }

    static KeyValue<String, Long> regroup(String key, Long value) {
        return KeyValue.pair("g" + value % 3, value);
    }

    record Case(StreamsBuilder builder, Duration size, Duration step, Duration grace) {
        KStream<String, Long> stream(String topic) {
            return builder.stream(topic);
        }

        KTable<String, Long> table(String topic) {
            return builder.table(topic, Materialized.as(topic + "-store"));
        }

        TimeWindowedKStream<String, Long> tumbling() {
            return stream("a").groupByKey().windowedBy(TimeWindows.ofSizeAndGrace(size, grace));
        }

        TimeWindowedKStream<String, Long> hopping() {
            return stream("a").groupByKey().windowedBy(TimeWindows.ofSizeAndGrace(size, grace).advanceBy(step));
        }

        SessionWindowedKStream<String, Long> sessions() {
            return stream("a").groupByKey().windowedBy(SessionWindows.ofInactivityGapAndGrace(size, grace));
        }

        JoinWindows within() {
            return JoinWindows.ofTimeDifferenceAndGrace(size, grace);
        }
    }

    static KStream<String, Long> named(KTable<Windowed<String>, Long> windows) {
        return windows.toStream((it, value) -> it.key() + "@" + it.window().start() + ".." + it.window().end());
    }

    /** With the default retention, a jump of the stream time lets windows expire before their final results are sent. */
    static Materialized<String, Long, WindowStore<Bytes, byte[]>> kept() {
        return Materialized.<String, Long, WindowStore<Bytes, byte[]>>as("windows").withRetention(Duration.ofDays(1));
    }

    static Map<String, Function<Case, KStream<String, Long>>> cases() {
        Map<String, Function<Case, KStream<String, Long>>> all = new LinkedHashMap<>();
        Aggregator<String, Long, Long> add = (key, value, sum) -> mix(sum, value);
        Merger<String, Long> merge = (key, one, other) -> mix(other, one);
        EmitStrategy onClose = EmitStrategy.onWindowClose();
        all.put("count", c -> c.stream("a").groupByKey().count().toStream());
        all.put("reduce", c -> c.stream("a").groupByKey().reduce(Oracle::mix).toStream());
        all.put("aggregate", c -> c.stream("a").groupByKey().aggregate(() -> 1L, add).toStream());
        all.put("repartition", c -> c.stream("a").filter((key, value) -> value != null)
            .flatMapValues(value -> List.of(value, value * 2)).groupBy((key, value) -> "g" + value % 3)
            .reduce(Oracle::mix).toStream());
        Map<String, Function<Case, TimeWindowedKStream<String, Long>>> kinds = new LinkedHashMap<>();
        kinds.put("tumbling", Case::tumbling);
        kinds.put("hopping", Case::hopping);
        kinds.forEach((kind, windows) -> {
            all.put(kind + "-count", c -> named(windows.apply(c).count()));
            all.put(kind + "-reduce", c -> named(windows.apply(c).reduce(Oracle::mix)));
            all.put(kind + "-aggregate", c -> named(windows.apply(c).aggregate(() -> 1L, add)));
            all.put(kind + "-close", c -> named(windows.apply(c).emitStrategy(onClose).aggregate(() -> 1L, add, kept())));
        });
        all.put("session-count", c -> named(c.sessions().count()));
        all.put("session-reduce", c -> named(c.sessions().reduce(Oracle::mix)));
        all.put("session-aggregate", c -> named(c.sessions().aggregate(() -> 1L, add, merge)));
        all.put("session-close", c -> named(c.sessions().emitStrategy(onClose).aggregate(() -> 1L, add, merge)));
        all.put("table", c -> c.table("a").toStream());
        all.put("table-filter", c -> c.table("a").mapValues(value -> value + 1).filter((key, value) -> value % 2 == 0).toStream());
        all.put("group-count", c -> c.table("a").groupBy(Oracle::regroup).count().toStream());
        all.put("group-aggregate", c -> c.table("a").groupBy(Oracle::regroup)
            .aggregate(() -> 1L, add, (key, value, sum) -> mix(value, sum)).toStream());
        all.put("stream-table-join", c -> c.stream("a").join(c.table("b"), Oracle::pair));
        all.put("stream-table-left-join", c -> c.stream("a").filter((key, value) -> key != null).leftJoin(c.table("b"), Oracle::pair));
        all.put("table-join", c -> c.table("a").join(c.table("b"), Oracle::pair).toStream());
        all.put("table-left-join", c -> c.table("a").leftJoin(c.table("b"), Oracle::pair).toStream());
        all.put("table-join-chain", c -> c.table("a").filter((key, value) -> value % 4 != 0)
            .leftJoin(c.stream("b").groupByKey().count(), Oracle::pair).join(c.table("c"), Oracle::mix)
            .groupBy(Oracle::regroup).aggregate(() -> 1L, add, (key, value, sum) -> mix(value, sum)).toStream());
        all.put("stream-join", c -> c.stream("a").join(c.stream("b"), Oracle::pair, c.within()));
        all.put("stream-left-join", c -> c.stream("a").leftJoin(c.stream("b"), Oracle::pair, c.within()));
        all.put("process", c -> {
            c.builder.addStateStore(Stores.keyValueStoreBuilder(Stores.inMemoryKeyValueStore("sums"), TEXT, NUMBER));
            return c.stream("a").process(() -> new Flusher(c.size), "sums");
        });
        return all;
    }

    /** Gathers values, and sends and deletes them by stream time. */
    static class Flusher implements Processor<String, Long, String, Long> {
        final Duration interval;
        KeyValueStore<String, Long> sums;

        Flusher(Duration interval) {
            this.interval = interval;
        }

        @Override
        public void init(ProcessorContext<String, Long> context) {
            sums = context.getStateStore("sums");
            context.schedule(interval, PunctuationType.STREAM_TIME, now -> {
                try (var entries = sums.all()) {
                    entries.forEachRemaining(it -> context.forward(new Record<>(it.key, sums.delete(it.key), now)));
                }
            });
        }

        @Override
        public void process(Record<String, Long> record) {
            String key = Objects.toString(record.key(), "none");
            sums.put(key, mix(sums.get(key), record.value()));
        }
    }

    public static void main(String[] arguments) throws Exception {
        int first = Integer.parseInt(arguments[0]), seeds = Integer.parseInt(arguments[1]);
        var directory = Files.createTempDirectory("kauri-oracle-");
        Properties settings = new Properties();
        settings.putAll(Map.of(
            "application.id", "oracle", "bootstrap.servers", "unused:9092", "state.dir", directory.toString(),
            "default.key.serde", TEXT.getClass(), "default.value.serde", NUMBER.getClass(),
            "statestore.cache.max.bytes", 0,
            "__emit.interval.ms.kstreams.outer.join.spurious.results.fix__", 0L,
            "__emit.interval.ms.kstreams.windowed.aggregation__", 0L));
        for (int seed = first; seed < first + seeds; seed++) {
            for (var entry : cases().entrySet()) {
                Random random = new Random(new SplittableRandom(seed * 31L + entry.getKey().hashCode()).nextLong());
                System.out.print(run(entry.getKey(), entry.getValue(), random, Integer.parseInt(arguments[2]), settings));
            }
        }
        try (var paths = Files.walk(directory)) {
            paths.sorted(Comparator.reverseOrder()).forEach(path -> path.toFile().delete());
        }
    }

    static CharSequence run(String name, Function<Case, KStream<String, Long>> topology, Random random, int records, Properties settings) {
        int size = 1 + random.nextInt(12), step = Math.max(1, size / 3) + random.nextInt(size - Math.max(1, size / 3) + 1);
        int grace = random.nextInt(3) == 0 ? 0 : random.nextInt(15);
        var c = new Case(new StreamsBuilder(), Duration.ofMillis(size), Duration.ofMillis(step), Duration.ofMillis(grace));
        topology.apply(c).to("out");
        var text = new StringBuilder("case " + name + " " + size + " " + step + " " + grace + "\n");
        int topics = name.endsWith("chain") ? 3 : name.contains("join") ? 2 : 1;
        int[] bounds = {0, 0, 0, 0, size, grace, size + grace, 2 * size + grace};
        String[] keys = {"k", "kk", "l", "m"};
        try (var driver = new TopologyTestDriver(c.builder.build(), settings)) {
            var output = driver.createOutputTopic("out", TEXT.deserializer(), NUMBER.deserializer());
            long now = 0;
            for (long number = 1; number <= records; number++) {
                now += random.nextInt(15) == 0 ? bounds[random.nextInt(bounds.length)] + random.nextInt(3) : random.nextInt(3);
                // Behind the stream time: on or beside a bound, or anywhere near.
                long behind = random.nextInt(6) == 0 ? random.nextInt(3 * size + grace) : bounds[random.nextInt(bounds.length)] + random.nextInt(3) - 1;
                long timestamp = Math.max(0, now - behind);
                now = Math.max(now, timestamp);
                String topic = String.valueOf((char) ('a' + random.nextInt(topics)));
                String key = random.nextInt(25) == 0 ? null : keys[random.nextInt(keys.length)];
                Long value = random.nextInt(8) == 0 ? null : number;
                driver.createInputTopic(topic, TEXT.serializer(), NUMBER.serializer()).pipeInput(key, value, timestamp);
                text.append(line("> " + topic, key, value, timestamp));
                output.readRecordsToList().forEach(it -> text.append(line("<", it.key(), it.value(), it.timestamp())));
            }
        }
        return text;
    }

    static String line(String start, String key, Long value, long timestamp) {
        return start + " " + Objects.toString(key, "-") + " " + Objects.toString(value, "-") + " " + timestamp + "\n";
    }
}
