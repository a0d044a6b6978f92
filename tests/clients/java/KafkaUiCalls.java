import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.stream.Collectors;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.AlterConfigOp;
import org.apache.kafka.clients.admin.ConfigEntry;
import org.apache.kafka.clients.admin.DescribeClusterOptions;
import org.apache.kafka.clients.admin.DescribeConfigsOptions;
import org.apache.kafka.clients.admin.ListConsumerGroupOffsetsSpec;
import org.apache.kafka.clients.admin.ListTopicsOptions;
import org.apache.kafka.clients.admin.NewPartitions;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.clients.admin.RecordsToDelete;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.KafkaFuture;
import org.apache.kafka.common.Node;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.acl.AccessControlEntry;
import org.apache.kafka.common.acl.AclBinding;
import org.apache.kafka.common.acl.AclBindingFilter;
import org.apache.kafka.common.acl.AclOperation;
import org.apache.kafka.common.acl.AclPermissionType;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.quota.ClientQuotaAlteration;
import org.apache.kafka.common.quota.ClientQuotaEntity;
import org.apache.kafka.common.quota.ClientQuotaFilter;
import org.apache.kafka.common.resource.PatternType;
import org.apache.kafka.common.resource.ResourcePattern;
import org.apache.kafka.common.resource.ResourceType;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * KafkaUiCalls USER PASSWORD: makes the calls of Kafka UI (kafbat/kafka-ui), and prints one line for each: its name, and the
 * result or the name of the exception. It needs the topic orders with records, and the consumer group billing.
 */
@SuppressWarnings({"deprecation", "removal"})
public class KafkaUiCalls {
    static final String TOPIC = "orders", GROUP = "billing";
    static final TopicPartition FIRST = new TopicPartition(TOPIC, 0);
    static final ConfigResource CONFIG = new ConfigResource(ConfigResource.Type.TOPIC, TOPIC);

    public static void main(String[] arguments) throws Exception {
        var login = Login.settings("SCRAM-SHA-512", arguments[0], arguments[1]);
        try (var admin = Admin.create(login)) {
            start(admin);
            pages(admin, login);
            changes(admin, login);
        }
    }

    /** These calls tell Kafka UI which pages and buttons it shows. */
    static void start(Admin admin) throws Exception {
        var cluster = admin.describeCluster(new DescribeClusterOptions().includeAuthorizedOperations(true));
        var nodes = cluster.nodes().get().stream().map(Node::id).toList();
        var controller = new ConfigResource(ConfigResource.Type.BROKER, cluster.controller().get().idString());
        var config = admin.describeConfigs(List.of(controller)).values().get(controller);
        show("nodes", () -> sorted(nodes));
        show("version", () -> config.get().get("inter.broker.protocol.version").value());
        show("deletes topics", () -> config.get().get("delete.topic.enable").value());
        show("features", () -> sorted(admin.describeFeatures().featureMetadata().get().finalizedFeatures().keySet()));
        show("shows ACLs", () -> !admin.describeAcls(AclBindingFilter.ANY).values().get().isEmpty());
        show("edits ACLs", () -> cluster.authorizedOperations().get().contains(AclOperation.ALTER));
        show("voters", () -> admin.describeMetadataQuorum().quorumInfo().get().voters().size());
        show("replicas on disk", () -> admin.describeLogDirs(nodes).allDescriptions().get().values().stream()
                .flatMap(directories -> directories.values().stream())
                .filter(directory -> directory.replicaInfos().containsKey(FIRST))
                .count());
    }

    static void pages(Admin admin, Map<String, Object> login) throws Exception {
        var topics = admin.listTopics(new ListTopicsOptions().listInternal(true)).names().get();
        var partitions = admin.describeTopics(topics).allTopicNames().get().values().stream()
                .flatMap(topic -> topic.partitions().stream().map(it -> new TopicPartition(topic.name(), it.partition())))
                .toList();
        show("topics", () -> sorted(topics));
        var resources = topics.stream().map(name -> new ConfigResource(ConfigResource.Type.TOPIC, name)).toList();
        var documented = new DescribeConfigsOptions().includeSynonyms(true).includeDocumentation(true);
        show("cleanup policy", () -> admin.describeConfigs(resources, documented).all().get().get(CONFIG).get("cleanup.policy").value());
        for (var end : Map.of("earliest", OffsetSpec.earliest(), "latest", OffsetSpec.latest()).entrySet()) {
            var wanted = partitions.stream().collect(Collectors.toMap(it -> it, it -> end.getValue()));
            show(end.getKey(), () -> admin.listOffsets(wanted).all().get().get(FIRST).offset());
        }
        show("producers", () -> admin.describeProducers(List.of(FIRST)).all().get().get(FIRST).activeProducers().size());
        show("groups", () -> sorted(admin.listConsumerGroups().all().get().stream().map(it -> it.groupId()).toList()));
        show("group state", () -> admin.describeConsumerGroups(List.of(GROUP)).all().get().get(GROUP).state());
        var everything = Map.of(GROUP, new ListConsumerGroupOffsetsSpec());
        show("committed", () -> admin.listConsumerGroupOffsets(everything).all().get().get(GROUP).get(FIRST).offset());
        show("quotas", () -> admin.describeClientQuotas(ClientQuotaFilter.all()).entities().get().values());
        show("messages", () -> browse(login));
    }

    /** Without a consumer group, from a point in time. */
    static List<String> browse(Map<String, Object> login) {
        Map<String, Object> settings = new HashMap<>(login);
        settings.putAll(Map.of("enable.auto.commit", false, "allow.auto.create.topics", false));
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.partitionsFor(TOPIC);
            consumer.assign(List.of(FIRST));
            consumer.seek(FIRST, consumer.offsetsForTimes(Map.of(FIRST, 0L)).get(FIRST).offset());
            List<String> values = new ArrayList<>();
            for (long end = consumer.endOffsets(List.of(FIRST)).get(FIRST); consumer.position(FIRST) < end; ) {
                consumer.poll(Duration.ofSeconds(1)).forEach(record -> values.add(record.value()));
            }
            return values;
        }
    }

    static void changes(Admin admin, Map<String, Object> login) {
        try (var producer = new KafkaProducer<>(login, new StringSerializer(), new StringSerializer())) {
            show("produce", () -> producer.send(new ProducerRecord<>(TOPIC, 0, null, "three")).get().hasOffset() ? "done" : "lost");
        }
        change("create topic", admin.createTopics(List.of(new NewTopic("new", Optional.of(1), Optional.empty()))).all());
        change("add partitions", admin.createPartitions(Map.of(TOPIC, NewPartitions.increaseTo(4))).all());
        change("configure topic", admin.incrementalAlterConfigs(Map.of(CONFIG, set("retention.ms", "86400000"))).all());
        var broker = new ConfigResource(ConfigResource.Type.BROKER, "1");
        change("configure broker", admin.incrementalAlterConfigs(Map.of(broker, set("max.connections.per.ip", "1000"))).all());
        change("clear messages", admin.deleteRecords(Map.of(FIRST, RecordsToDelete.beforeOffset(1))).all());
        change("reset offsets", admin.alterConsumerGroupOffsets(GROUP, Map.of(FIRST, new OffsetAndMetadata(1))).all());
        change("delete group", admin.deleteConsumerGroups(List.of(GROUP)).all());
        var acl = new AclBinding(
                new ResourcePattern(ResourceType.TOPIC, TOPIC, PatternType.LITERAL),
                new AccessControlEntry("User:carol", "*", AclOperation.READ, AclPermissionType.ALLOW));
        change("create ACL", admin.createAcls(List.of(acl)).all());
        change("delete ACL", admin.deleteAcls(List.of(acl.toFilter())).all());
        var carol = new ClientQuotaEntity(Map.of(ClientQuotaEntity.USER, "carol"));
        var rate = new ClientQuotaAlteration.Op("consumer_byte_rate", 1000.0);
        change("set quota", admin.alterClientQuotas(List.of(new ClientQuotaAlteration(carol, List.of(rate)))).all());
        change("delete topic", admin.deleteTopics(List.of(TOPIC)).all());
    }

    static Collection<AlterConfigOp> set(String name, String value) {
        return List.of(new AlterConfigOp(new ConfigEntry(name, value), AlterConfigOp.OpType.SET));
    }

    static List<String> sorted(Collection<?> items) {
        return items.stream().map(Object::toString).sorted().toList();
    }

    static void change(String name, KafkaFuture<?> result) {
        show(name, () -> result.thenApply(ignored -> "done").get());
    }

    static void show(String name, Callable<Object> call) {
        try {
            System.out.println(name + ": " + call.call());
        } catch (Exception error) {
            // If InitProducerId is refused before send() has queued the record, send() wraps the refusal in a plain KafkaException.
            boolean isWrapper = error instanceof ExecutionException || error.getClass() == KafkaException.class;
            Throwable cause = isWrapper && error.getCause() != null ? error.getCause() : error;
            System.out.println(name + ": " + cause.getClass().getSimpleName());
        }
    }
}
