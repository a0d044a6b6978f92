//! Translates configurations that were written for Kafka Connect and Debezium, by one table.
//!
//! Invariant: a Java class name brings Java's defaults, and a setting is dropped only if the data is the same without
//! it. A setting that no rule names is left as it is, so it is either one of ours or refused.

use std::collections::BTreeMap;

use self::Rule::{Lacking, Only, Part, Renamed, Tuning, Words};
use crate::{Config, Error, access::Access, settings::split};

/// What becomes of a setting.
enum Rule {
    /// It has no effect on the data, and gives a warning.
    Tuning,
    Renamed(&'static str),
    /// As `Renamed`, with pairs of Java's value and ours. It may have no other value.
    Words(&'static str, &'static [(&'static str, &'static str)]),
    /// These values say what we do anyway. For others there is the advice.
    Only(&'static str, &'static str),
    /// With the nearest equivalent.
    Lacking(&'static str),
    /// The function of its class joins it with others.
    Part,
}

/// Names that are separated by spaces. One that ends in `*` is a prefix.
type Rules = &'static [(&'static str, Rule)];

struct Class {
    /// Each also without its package.
    names: &'static str,
    own: &'static str,
    rules: &'static [Rules],
    defaults: &'static [(&'static str, &'static str)],
    join: fn(&mut Translator<'_>),
}

const CERTIFICATES: &str = "give the authority in schema.registry.ssl.truststore.certificates";
const STRATEGIES: &[(&str, &str)] = &[
    ("topic", "topic"),
    ("record", "record"),
    ("topic-record", "topic-record"),
    ("io.confluent.kafka.serializers.subject.TopicNameStrategy", "topic"),
    ("io.confluent.kafka.serializers.subject.RecordNameStrategy", "record"),
    ("io.confluent.kafka.serializers.subject.TopicRecordNameStrategy", "topic-record"),
];

/// For every configuration.
const FRAMEWORK: Rules = &[
    ("errors.log.* errors.retry.* config.action.reload consumer.override.max.* consumer.override.fetch.*", Tuning),
    ("errors.deadletterqueue.context.headers.enable errors.deadletterqueue.topic.replication.factor", Tuning),
    (
        "producer.override.batch.size producer.override.linger.ms producer.override.compression.type producer.override.acks",
        Tuning,
    ),
    ("producer.override.max.request.size producer.override.buffer.memory producer.override.enable.idempotence", Tuning),
    ("exactly.once.support transaction.boundary transaction.boundary.interval.ms tasks.max.enforce", Tuning),
    (
        "topic.creation.enable topic.creation.default.compression.type topic.creation.default.delete.retention.ms",
        Tuning,
    ),
    ("key.converter.schemas.cache.size value.converter.schemas.cache.size confluent.* reporter.*", Tuning),
    ("schemas.enable consumer.auto.offset.reset key.converter.delegate.* value.converter.delegate.*", Tuning),
    ("consumer.override.auto.offset.reset", Only("earliest", "set the offsets of the stopped connector instead")),
    ("consumer.override.isolation.level", Only("read_committed", "sinks read only committed records")),
    (
        "header.converter",
        Only(
            "org.apache.kafka.connect.storage.SimpleHeaderConverter org.apache.kafka.connect.converters.ByteArrayConverter",
            "headers stay bytes",
        ),
    ),
    (
        "key.converter.replace.null.with.default value.converter.replace.null.with.default",
        Only("false", "null stays null"),
    ),
    ("key.converter.decimal.format value.converter.decimal.format", Part),
    ("key.converter.schema.registry.basic.auth.user.info", Renamed("key.converter.basic.auth.user.info")),
    ("key.converter.key.subject.name.strategy", Words("key.converter.key.subject.name.strategy", STRATEGIES)),
    ("value.converter.schema.registry.basic.auth.user.info", Renamed("value.converter.basic.auth.user.info")),
    ("value.converter.value.subject.name.strategy", Words("value.converter.value.subject.name.strategy", STRATEGIES)),
    (
        "key.converter.basic.auth.credentials.source value.converter.basic.auth.credentials.source",
        Only("USER_INFO URL", "put the login into basic.auth.user.info"),
    ),
    (
        "key.converter.schema.registry.ssl.truststore.type value.converter.schema.registry.ssl.truststore.type",
        Only("PEM", CERTIFICATES),
    ),
    (
        "key.converter.schema.registry.ssl.truststore.location value.converter.schema.registry.ssl.truststore.location",
        Lacking(CERTIFICATES),
    ),
    ("key.converter.connect.meta.data value.converter.connect.meta.data", Only("true", "sinks need these attributes")),
    (
        "key.converter.ignore.default.for.nullables value.converter.ignore.default.for.nullables",
        Only("true", "null stays null"),
    ),
    ("key.converter.enhanced.avro.schema.support value.converter.enhanced.avro.schema.support", Tuning),
    ("key.converter.scrub.invalid.names value.converter.scrub.invalid.names", Tuning),
    ("key.converter.normalize.schemas value.converter.normalize.schemas", Tuning),
    ("key.converter.schemas.cache.config value.converter.schemas.cache.config", Tuning),
    ("key.converter.latest.* value.converter.latest.*", Tuning),
    ("topic.creation.groups", Lacking("create those topics first, or use topic.creation.default")),
];

const DEBEZIUM: Rules = &[
    ("database.hostname database.port database.user database.dbname", Part),
    ("database.password", Renamed("password")),
    ("database.server.name", Renamed("topic.prefix")),
    ("table.include.list table.whitelist", Renamed("tables")),
    ("table.blacklist", Renamed("table.exclude.list")),
    ("schema.whitelist database.include.list database.whitelist", Renamed("schema.include.list")),
    ("schema.blacklist database.exclude.list database.blacklist", Renamed("schema.exclude.list")),
    ("column.whitelist", Renamed("column.include.list")),
    ("column.blacklist", Renamed("column.exclude.list")),
    ("column.mask.with.*", Part),
    ("column.mask.hash.* column.truncate.*", Lacking("use column.mask.with.N.chars or column.exclude.list")),
    (
        "snapshot.mode",
        Words(
            "snapshot.mode",
            &[
                ("initial", "initial"),
                ("when_needed", "initial"),
                ("no_data", "no_data"),
                ("never", "no_data"),
                ("schema_only", "no_data"),
            ],
        ),
    ),
    ("skipped.operations", Words("truncate.handling.mode", &[("t", "skip"), ("none", "include")])),
    (
        "time.precision.mode",
        Words(
            "time.precision.mode",
            &[("adaptive", "adaptive"), ("adaptive_time_microseconds", "adaptive"), ("connect", "connect")],
        ),
    ),
    (
        "max.batch.size max.queue.size max.queue.size.in.bytes poll.interval.ms heartbeat.* topic.heartbeat.prefix",
        Tuning,
    ),
    (
        "snapshot.fetch.size snapshot.max.threads snapshot.delay.ms snapshot.lock* snapshot.isolation.mode incremental.snapshot.*",
        Tuning,
    ),
    (
        "schema.history.internal* database.history* include.schema.* schema.refresh.mode retriable.* errors.max.retries",
        Tuning,
    ),
    (
        "database.tcpKeepAlive connect.* status.update.interval.ms slot.max.retries slot.retry.delay.ms xmin.fetch.interval.ms",
        Tuning,
    ),
    (
        "database.allowPublicKeyRetrieval binlog.buffer.size query.fetch.size min.row.count.to.stream.results read.only",
        Tuning,
    ),
    (
        "plugin.name publication.autocreate.mode include.unknown.datatypes custom.metric.tags notification.* signal.*",
        Tuning,
    ),
    (
        "event.processing.failure.handling.mode event.deserialization.failure.handling.mode inconsistent.schema.handling.mode",
        Tuning,
    ),
    ("schema.name.adjustment.mode database.type", Tuning),
    ("skip.messages.without.change", Only("false", "a change of only excluded columns is sent too")),
    ("database.connectionTimeZone database.serverTimezone", Only("UTC", "times are read in UTC")),
    ("provide.transaction.metadata include.query", Only("false", "`source` names the transaction of each change")),
    ("slot.drop.on.stop", Only("false", "delete the offsets of the stopped connector to drop its slot")),
    ("binary.handling.mode", Only("bytes", "JSON has bytes in Base64")),
    (
        "field.name.adjustment.mode sanitize.field.names",
        Only("none false", "the Avro converter adjusts names by itself; for others use ReplaceField"),
    ),
    ("hstore.handling.mode", Lacking("an hstore is sent as its text")),
    ("topic.delimiter", Only(".", "rename topics with RegexRouter")),
    ("topic.naming.strategy", Lacking("rename topics with RegexRouter")),
    ("message.key.columns", Lacking("use ExtractNewRecordState and ValueToKey")),
    (
        "snapshot.select.statement.overrides* snapshot.include.collection.list",
        Lacking("use a publication with a row filter, or snapshot.request.tables"),
    ),
    ("replica.identity.autoset.values", Lacking("run ALTER TABLE .. REPLICA IDENTITY yourself")),
    ("converters", Lacking("use the transforms Cast and TimestampConverter")),
    ("database.sslrootcert database.ssl.truststore*", Lacking("give the authority in PEM as tls.ca=${file:/path}")),
];

const JDBC: Rules = &[
    ("connection.url connection.user connection.username", Part),
    ("connection.password", Renamed("password")),
    ("table.name.format collection.name.format", Renamed("table")),
    (
        "pk.mode primary.key.mode",
        Words("pk.mode", &[("none", ""), ("record_key", "record_key"), ("record_value", "record_value")]),
    ),
    ("primary.key.fields", Renamed("pk.fields")),
    ("insert.mode", Words("insert.mode", &[("insert", "insert"), ("upsert", "upsert")])),
    ("schema.evolution", Part),
    (
        "max.retries retry.backoff.ms connection.attempts connection.backoff.ms connection.pool.* connection.provider",
        Tuning,
    ),
    (
        "dialect.name quote.sql.identifiers quote.identifiers table.types flush.* use.reduction.buffer hibernate.*",
        Tuning,
    ),
    ("db.timezone database.time_zone use.time.zone", Only("UTC", "times are written in UTC")),
    ("fields.whitelist field.include.list field.exclude.list", Lacking("use the transform ReplaceField")),
];

const CLASSES: &[Class] = &[
    Class {
        names: "io.debezium.connector.postgresql.PostgresConnector",
        own: "postgres-source",
        rules: &[&[("database.sslmode", Renamed("sslmode")), ("database.server.id", Tuning)], DEBEZIUM],
        defaults: &[
            ("slot.name", "debezium"),
            ("publication.name", "dbz_publication"),
            ("array.handling.mode", "array"),
            ("interval.handling.mode", "numeric"),
            ("unchanged.values", "placeholder"),
        ],
        join: |it| it.debezium("postgres"),
    },
    Class {
        names: "io.debezium.connector.mysql.MySqlConnector",
        own: "mysql-source",
        rules: &[
            &[
                ("database.server.id", Renamed("server.id")),
                (
                    "database.ssl.mode",
                    Words(
                        "sslmode",
                        &[
                            ("disabled", "disable"),
                            ("preferred", "prefer"),
                            ("required", "require"),
                            ("verify_ca", "verify-ca"),
                            ("verify_identity", "verify-full"),
                        ],
                    ),
                ),
            ],
            DEBEZIUM,
        ],
        defaults: &[("bigint.unsigned.handling.mode", "long")],
        join: |it| it.debezium("mysql"),
    },
    Class {
        names: "io.confluent.connect.jdbc.JdbcSinkConnector io.aiven.connect.jdbc.JdbcSinkConnector",
        own: "sql-sink",
        rules: &[JDBC],
        defaults: &[("table", "${topic}")],
        join: |it| {
            if it.config.get("delete.enabled").is_none_or(|it| it == "false") {
                it.set_default("behavior.on.null.values", "fail");
            }
            it.jdbc();
        },
    },
    Class {
        names: "io.debezium.connector.jdbc.JdbcSinkConnector",
        own: "sql-sink",
        rules: &[JDBC],
        defaults: &[("table", "${topic}")],
        join: |it| {
            let flat = it.config["table"].replace("${topic}", "${flat_topic}");
            it.config.insert(
                "table".to_owned(),
                flat.replace("${source.schema}", "${schema}").replace("${source.table}", "${table}"),
            );
            if !it.config.contains_key("delete.enabled") {
                it.translation.warnings.push("deletes are skipped, as in Debezium; set delete.enabled".to_owned());
                it.set_default("delete.enabled", "false");
            }
            it.jdbc();
        },
    },
    Class {
        names: "io.confluent.connect.elasticsearch.ElasticsearchSinkConnector io.aiven.kafka.connect.opensearch.OpensearchSinkConnector",
        own: "elasticsearch-sink",
        rules: &[&[
            ("connection.url", Part),
            ("connection.username", Renamed("user")),
            ("connection.password", Renamed("password")),
            ("read.timeout.ms", Renamed("timeout.ms")),
            (
                "behavior.on.null.values",
                Words("behavior.on.null.values", &[("delete", "write"), ("ignore", "ignore"), ("fail", "fail")]),
            ),
            (
                "type.name max.* retry.backoff.ms flush.* connection.timeout.ms connection.compression bulk.size.bytes",
                Tuning,
            ),
            ("schema.ignore topic.schema.ignore", Tuning),
            ("compact.map.entries", Only("true", "a map is written as an object")),
            ("write.method", Only("insert", "each record replaces its whole document")),
            (
                "behavior.on.malformed.documents drop.invalid.message",
                Only("fail false", "set errors.tolerance=all and a topic for dead letters"),
            ),
            ("topic.index.map", Part),
            ("topic.key.ignore", Lacking("use a second connector with key.ignore=true")),
        ]],
        defaults: &[("behavior.on.null.values", "fail")],
        join: |it| {
            let url = split(it.part("connection.url").unwrap_or_default()).next().unwrap_or_default();
            it.set("url", url, "connection.url");
            it.index_map();
        },
    },
    Class {
        names: "io.confluent.connect.s3.S3SinkConnector",
        own: "s3-sink",
        rules: &[&[
            ("s3.bucket.name topics.dir", Part),
            ("s3.region", Renamed("region")),
            ("store.url", Renamed("endpoint")),
            ("aws.access.key.id", Renamed("access.key.id")),
            ("aws.secret.access.key", Renamed("secret.access.key")),
            ("flush.size", Renamed("batch.size")),
            ("rotate.schedule.interval.ms rotate.interval.ms", Renamed("linger.ms")),
            ("s3.compression.type", Renamed("compression")),
            (
                "format.class",
                Words(
                    "format",
                    &[
                        ("io.confluent.connect.s3.format.json.JsonFormat", "json-values"),
                        ("io.confluent.connect.s3.format.parquet.ParquetFormat", "parquet"),
                    ],
                ),
            ),
            (
                "partitioner.class",
                Only(
                    "io.confluent.connect.storage.partitioner.DefaultPartitioner",
                    "layout=dated makes a directory for each day",
                ),
            ),
            (
                "storage.class s3.part.* s3.retry.* retry.backoff.ms schema.generator.class schemas.cache.config locale timezone",
                Tuning,
            ),
            ("keys.format.class headers.format.class partition.duration.ms path.format timestamp.*", Tuning),
            ("directory.delim file.delim", Only("/ +", "the names of objects are fixed")),
            (
                "s3.credentials.provider.class",
                Only(
                    "com.amazonaws.auth.EnvironmentVariableCredentialsProvider com.amazonaws.auth.DefaultAWSCredentialsProviderChain",
                    "the worker's variables or its role apply",
                ),
            ),
            ("schema.compatibility", Only("none", "a new schema begins a new object")),
            ("store.kafka.keys store.kafka.headers", Only("false", "format=json has the keys")),
        ]],
        defaults: &[
            ("layout", "partitioned"),
            ("compression", "none"),
            ("format", "json-values"),
            ("behavior.on.null.values", "fail"),
        ],
        join: |it| {
            let url = it
                .part("s3.bucket.name")
                .map(|bucket| format!("s3://{bucket}/{}", it.part("topics.dir").unwrap_or("topics")));
            it.set("url", &url.unwrap_or_default(), "s3.bucket.name");
            if it.config["format"] == "parquet" {
                it.translation
                    .warnings
                    .push("Parquet has the fields of each value inside of the column `value`".to_owned());
            }
        },
    },
];

/// By the last part of the class's name.
const CONVERTERS: &[(&str, &str)] = &[
    ("JsonConverter", "json"),
    ("AvroConverter", "avro"),
    ("ProtobufConverter", "protobuf"),
    ("JsonSchemaConverter", "json-schema"),
    ("StringConverter", "string"),
    ("ByteArrayConverter", "bytes"),
    ("ByteBufferConverter", "bytes"),
    ("BinaryDataConverter", "bytes"),
];
const TRANSFORM_PACKAGES: [&str; 4] = [
    "org.apache.kafka.connect.transforms.predicates.",
    "org.apache.kafka.connect.transforms.",
    "io.debezium.transforms.outbox.",
    "io.debezium.transforms.",
];

/// By the name of the transform.
const TRANSFORMS: &[(&str, Rules)] = &[
    ("ReplaceField", &[("whitelist", Renamed("include")), ("blacklist", Renamed("exclude"))]),
    (
        "ExtractNewRecordState",
        &[
            ("drop.tombstones delete.handling.mode", Part),
            ("replace.null.with.default", Only("false", "null stays null")),
        ],
    ),
    (
        "EventRouter",
        &[
            ("tracing.*", Tuning),
            ("table.field.event.type table.field.payload.id", Lacking("use table.fields.additional.placement")),
        ],
    ),
    (
        "ByLogicalTableRouter",
        &[
            ("topic.regex", Renamed("regex")),
            ("topic.replacement", Renamed("replacement")),
            ("key.enforce.uniqueness", Part),
        ],
    ),
];

/// What is left of a translation beside the configuration.
#[derive(Debug, Default)]
pub(crate) struct Translation {
    pub(crate) warnings: Vec<String>,
    /// Java's names by ours.
    origins: BTreeMap<String, String>,
}

impl Translation {
    /// Names a setting as the user has written it.
    pub(crate) fn as_written(&self, error: Error) -> Error {
        match error {
            Error::Fatal { message, setting: Some(name) } => {
                Error::setting(self.origins.get(&name).unwrap_or(&name), message)
            }
            error => error,
        }
    }
}

struct Translator<'a> {
    written: &'a Config,
    config: Config,
    translation: Translation,
    errors: Vec<Error>,
    tuning: Vec<&'a str>,
}

fn find(name: &str) -> Option<&'static Class> {
    CLASSES
        .iter()
        .find(|class| class.names.split(' ').any(|full| full == name || full.rsplit('.').next() == Some(name)))
}

/// Our name for a value of `connector.class`.
pub(crate) fn class(name: &str) -> &str {
    find(name).map_or(name, |class| class.own)
}

/// Returns the configuration in our settings, and the mistakes that translating it has found.
pub(crate) fn translate(written: &Config) -> (Config, Vec<Error>, Translation) {
    let class = written.get("connector.class").and_then(|name| find(name));
    let mut it = Translator {
        written,
        config: Config::new(),
        translation: Translation::default(),
        errors: Vec::new(),
        tuning: Vec::new(),
    };
    let types = written
        .iter()
        .filter_map(|(key, value)| Some((key.strip_suffix("type").filter(|it| it.ends_with('.'))?, value)));
    let types = types.filter(|(prefix, _)| {
        prefix.matches('.').count() == 2 && (prefix.starts_with("transforms.") || prefix.starts_with("predicates."))
    });
    let types = Vec::from_iter(types.map(|(prefix, name)| {
        match TRANSFORM_PACKAGES.iter().find_map(|it| name.strip_prefix(it)).unwrap_or(name) {
            // Its name before Debezium 0.10.
            "UnwrapFromEnvelope" => (prefix, "ExtractNewRecordState"),
            name => (prefix, name),
        }
    }));
    // Java ignores the others.
    let is_listed = |key: &str| match Vec::from_iter(key.splitn(3, '.'))[..] {
        [list @ ("transforms" | "predicates"), name, _] if class.is_some() => {
            written.get(list).is_some_and(|names| split(names).any(|listed| listed.split('.').next() == Some(name)))
        }
        _ => true,
    };
    let types = Vec::from_iter(types.into_iter().filter(|(prefix, _)| is_listed(prefix)));
    for (key, value) in written {
        match types.iter().find(|(prefix, _)| key.starts_with(prefix)) {
            _ if !is_listed(key) => it.tuning.push(key),
            Some((prefix, name)) => {
                let rules = TRANSFORMS
                    .iter()
                    .filter(|(own, _)| name.split('$').next() == Some(own))
                    .flat_map(|(_, rules)| *rules);
                it.apply(rules, prefix, key, value);
            }
            None => {
                it.apply(
                    class.iter().flat_map(|class| class.rules).copied().flatten().chain(FRAMEWORK),
                    "",
                    key,
                    value,
                );
            }
        }
    }
    types.into_iter().for_each(|(prefix, name)| it.transform(prefix, name));
    ["key", "value"].into_iter().for_each(|part| it.converter(part, class.is_some()));
    // Java's word for the cluster's default.
    it.config
        .retain(|key, value| !(key.starts_with("topic.creation.default.") && !key.ends_with(".ms") && value == "-1"));
    if let Some(class) = class {
        class.defaults.iter().for_each(|(name, value)| it.set_default(name, value));
        (class.join)(&mut it);
    }
    if !it.tuning.is_empty() {
        it.translation.warnings.push(format!("these settings have no effect here: {}", it.tuning.join(", ")));
    }
    (it.config, it.errors, it.translation)
}

impl<'a> Translator<'a> {
    fn apply(
        &mut self,
        mut rules: impl Iterator<Item = &'static (&'static str, Rule)>,
        prefix: &str,
        key: &'a str,
        value: &str,
    ) {
        let name = &key[prefix.len()..];
        let matches =
            |pattern: &str| pattern.strip_suffix('*').map_or(pattern == name, |start| name.starts_with(start));
        let is_secret = ["password", "jaas", "secret", "license"].iter().any(|word| name.contains(word));
        let refusal = match rules.find(|(names, _)| names.split(' ').any(matches)).map(|(_, rule)| rule) {
            None => return self.set_default(key, value),
            Some(Part) => return,
            Some(_) if value.is_empty() => return,
            Some(Tuning) if is_secret && !Access::has_reference(value) => {
                "it has no effect here, and would be stored and shown: remove it".to_owned()
            }
            Some(Tuning) => return self.tuning.push(key),
            Some(Renamed(own)) => return self.set(&format!("{prefix}{own}"), value, key),
            Some(Words(own, pairs)) => match pairs.iter().find(|(java, _)| java.eq_ignore_ascii_case(value)) {
                Some((_, word)) => return self.set(&format!("{prefix}{own}"), word, key),
                None => format!("it must be one of {}", Vec::from_iter(pairs.iter().map(|(java, _)| *java)).join(", ")),
            },
            Some(Only(values, _)) if values.split(' ').any(|known| known.eq_ignore_ascii_case(value)) => return,
            Some(Only(values, advice)) => format!("it must be {}; {advice}", values.replace(' ', " or ")),
            Some(Lacking(advice)) => format!("it would change the data, and is not supported; {advice}"),
        };
        self.errors.push(Error::setting(key, refusal));
    }

    fn set(&mut self, name: &str, value: &str, origin: &str) {
        if !value.is_empty() || !self.config.contains_key(name) {
            self.config.insert(name.to_owned(), value.to_owned());
            self.translation.origins.insert(name.to_owned(), origin.to_owned());
        }
    }

    fn set_default(&mut self, name: &str, value: &str) {
        self.config.entry(name.to_owned()).or_insert_with(|| value.to_owned());
    }

    fn part(&self, name: &str) -> Option<&'a str> {
        self.written.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    fn converter(&mut self, part: &str, is_java: bool) {
        let key = format!("{part}.converter");
        let own = match self.part(&key).map(|name| (name.rsplit('.').next().unwrap_or(name), name.contains('.'))) {
            None if is_java => "json",
            Some((name, has_package)) if has_package || name.ends_with("Converter") => {
                match CONVERTERS.iter().find(|(java, _)| *java == name) {
                    Some((_, own)) => own,
                    None => {
                        self.config.remove(&key);
                        return self.errors.push(Error::setting(
                            &key,
                            "only JSON, strings, bytes and the formats of Confluent's registry are supported",
                        ));
                    }
                }
            }
            _ => return,
        };
        let is_numeric =
            self.part(&format!("{key}.decimal.format")).is_some_and(|it| it.eq_ignore_ascii_case("numeric"));
        self.set(&key, if own == "json" && !is_numeric { "json-base64" } else { own }, &key);
        self.set_default(&format!("{key}.schemas.enable"), "true");
        if is_numeric && self.config[&format!("{key}.schemas.enable")] == "true" {
            self.errors.push(Error::setting(
                &format!("{key}.decimal.format"),
                "with schemas, decimals are written only in Base64",
            ));
        }
    }

    fn transform(&mut self, prefix: &str, name: &str) {
        let key = format!("{prefix}type");
        let part = |name: &str| self.written.get(&format!("{prefix}{name}")).map(String::as_str);
        let mut own = name;
        match (name, part("delete.handling.mode"), part("drop.tombstones")) {
            ("ExtractNewRecordState", deletes, drops) if deletes.or(drops).is_some() => {
                let mode = match (deletes.unwrap_or("drop"), drops == Some("false")) {
                    ("rewrite", true) => "rewrite-with-tombstone",
                    ("none", _) | ("drop", true) => "tombstone",
                    (mode, _) => mode,
                };
                self.set_default(&format!("{prefix}delete.tombstone.handling.mode"), mode);
            }
            ("ByLogicalTableRouter", ..) => {
                own = "RegexRouter";
                let advice = "it must be false, because no field is added to keys; the tables' keys must then differ";
                let uniqueness = format!("{prefix}key.enforce.uniqueness");
                self.errors.extend(
                    (part("key.enforce.uniqueness") != Some("false")).then(|| Error::setting(&uniqueness, advice)),
                );
            }
            // A snapshot would publish every row of the outbox again.
            ("EventRouter", ..)
                if matches!(self.part("connector.class").map(class), Some("postgres-source" | "mysql-source")) =>
            {
                self.set_default("snapshot.on.migration", "false");
            }
            ("Filter", ..) if part("condition").is_some() => {
                self.errors.push(Error::setting(
                    &key,
                    "scripts are not supported; use Filter with the predicate FieldMatches",
                ));
            }
            _ => {}
        }
        self.config.insert(key, own.to_owned());
    }

    fn debezium(&mut self, scheme: &str) {
        let [user, host, port, database] =
            ["user", "hostname", "port", "dbname"].map(|name| self.part(&format!("database.{name}")));
        self.url(
            scheme,
            user,
            host.map(|host| format!("{host}:{}/{}", port.unwrap_or_default(), database.unwrap_or_default())),
            "database.hostname",
        );
        let masks = self.written.iter().filter_map(|(key, list)| Some((key.strip_prefix("column.mask.with.")?, list)));
        let masks = masks.flat_map(|(length, list)| {
            split(list).map(move |item| format!("{}:(?i:{item})", length.trim_end_matches(".chars")))
        });
        let masks = Vec::from_iter(masks.chain(self.part("column.mask.list").map(str::to_owned)));
        self.set("column.mask.list", &masks.join(","), "column.mask.with.N.chars");
        for (_, list) in self.config.iter_mut().filter(|(name, _)| *name == "tables" || name.ends_with("clude.list")) {
            *list = Vec::from_iter(split(list).map(|item| format!("(?i:{item})"))).join(",");
        }
        for (name, value) in [
            ("tables", ".*"),
            ("decimal.handling.mode", "precise"),
            ("truncate.handling.mode", "skip"),
            ("sslmode", "prefer"),
        ] {
            self.set_default(name, value);
        }
    }

    /// Java applies `topic.index.map` after all transforms.
    fn index_map(&mut self) {
        let Some(renames) = self.part("topic.index.map") else { return };
        let names = Vec::from_iter(split(self.part("transforms").unwrap_or_default()).chain(["topic-index-map"]));
        self.set("transforms", &names.join(","), "transforms");
        self.set_default("transforms.topic-index-map.type", "RenameTopics");
        self.set("transforms.topic-index-map.renames", renames, "topic.index.map");
    }

    fn jdbc(&mut self) {
        let address = self.part("connection.url").unwrap_or_default();
        let (address, query) = address.split_once('?').unwrap_or((address, ""));
        let mut user = self.part("connection.user").or(self.part("connection.username"));
        for (name, value) in query.split('&').filter_map(|pair| pair.split_once('=')) {
            let mode = value.to_ascii_lowercase().replace('_', "-").replace("identity", "full").replace("rred", "r");
            match (name, value) {
                ("user", _) => user = Some(value),
                ("currentSchema", _) if self.config["table"].contains('.') => {}
                ("currentSchema", _) => {
                    self.config.entry("table".to_owned()).or_default().insert_str(0, &format!("{value}."));
                }
                ("autoReconnect" | "ApplicationName" | "tcpKeepAlive" | "cachePrepStmts" | "useServerPrepStmts", _) => {
                }
                ("password", _) => self.set("password", value, "connection.url"),
                ("sslmode" | "sslMode", _) => self.set("sslmode", mode.trim_end_matches('d'), "connection.url"),
                ("ssl", "true") => self.set_default("sslmode", "verify-full"),
                ("requireSSL", "true") => self.set_default("sslmode", "require"),
                ("ssl" | "useSSL", "false") => self.set_default("sslmode", "disable"),
                ("serverTimezone" | "connectionTimeZone", "UTC")
                | ("useSSL" | "allowPublicKeyRetrieval" | "stringtype" | "useUnicode" | "characterEncoding", _) => {}
                _ if name.to_ascii_lowercase().starts_with("rewrite") || name.ends_with("Timeout") => {}
                _ => self.errors.push(Error::setting(
                    "connection.url",
                    format!("its parameter {name} is not supported; remove it if it only tunes the driver"),
                )),
            }
        }
        let (scheme, address) = address.trim_start_matches("jdbc:").split_once("://").unzip();
        self.url(scheme.unwrap_or_default(), user, address.map(str::to_owned), "connection.url");
        self.set_default("sslmode", "prefer");
        match self.part("schema.evolution").unwrap_or("none") {
            "basic" => ["auto.create", "auto.evolve"].into_iter().for_each(|name| self.set_default(name, "true")),
            "none" => {}
            _ => self.errors.push(Error::setting("schema.evolution", "it must be none or basic")),
        }
    }

    /// `address` is `host:port/database`.
    fn url(&mut self, scheme: &str, user: Option<&str>, address: Option<String>, origin: &str) {
        let user = user.unwrap_or_default().replace('%', "%25").replace('@', "%40");
        if address.is_some() && user.is_empty() {
            self.errors.push(Error::setting(origin, "no user is named"));
        }
        self.set("url", &address.map(|address| format!("{scheme}://{user}@{address}")).unwrap_or_default(), origin);
    }
}

/// The section of the reference page.
pub(crate) fn reference() -> String {
    let code = |names: &str| format!("`{}`", names.replace(' ', "`, `"));
    let table = |rules: &mut dyn Iterator<Item = &(&str, Rule)>| {
        let row = |(names, rule): &(&str, Rule)| {
            let effect = match rule {
                Tuning => "no effect, with a warning".to_owned(),
                Renamed(own) => code(own),
                Words(own, pairs) => {
                    format!("`{own}`, for {}", code(&Vec::from_iter(pairs.iter().map(|(java, _)| *java)).join(" ")))
                }
                Only(values, advice) => format!("only {}: {advice}", code(values)),
                Lacking(advice) => format!("refused: {advice}"),
                Part => "translated".to_owned(),
            };
            format!("| {} | {effect} |\n", code(names))
        };
        format!("\n| Java's setting | Here |\n|---|---|\n{}", String::from_iter(rules.map(row)))
    };
    let mut page = "\n## Java's configurations\n\nConverters, transforms and predicates may have Java's class names. A Java connector \
                    or `JsonConverter` has `schemas.enable=true` by default. Settings that are not listed keep their names.\n"
        .to_owned();
    page += &table(&mut FRAMEWORK.iter());
    for (index, class) in CLASSES.iter().enumerate() {
        let defaults = Vec::from_iter(class.defaults.iter().map(|(name, value)| format!("{name}={value}"))).join(" ");
        page += &format!(
            "\n### {}\n\nIt becomes `{}`, with {}.\n",
            class.names.replace(' ', ", "),
            class.own,
            code(&defaults)
        );
        let is_shown =
            |rules: &&Rules| CLASSES[..index].iter().flat_map(|it| it.rules).any(|earlier| earlier[0].0 == rules[0].0);
        page += if class.rules.iter().any(|rules| is_shown(&rules)) {
            "It also has the settings of the class above.\n"
        } else {
            ""
        };
        let mut own = class.rules.iter().filter(|rules| !is_shown(rules)).copied().flatten().peekable();
        page += &if own.peek().is_some() { table(&mut own) } else { String::new() };
    }
    page
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::config::from_json;

    /// The translated settings as lines, then the warnings and the errors.
    fn translated(config: &Value) -> String {
        let (config, errors, translation) = translate(&from_json(config).unwrap());
        let lines = config.iter().map(|(name, value)| format!("{name}={value}")).chain(translation.warnings);
        String::from_iter(lines.chain(errors.iter().map(Error::to_string)).map(|line| line + "\n"))
    }

    fn mysql(changes: &Value) -> Value {
        let mut config = json!({
            "connector.class": "io.debezium.connector.mysql.MySqlConnector", "database.hostname": "db", "database.port": "3306",
            "database.user": "dbz@shop", "database.password": "${env:CONNECT_A}", "database.server.id": "184054",
            "database.include.list": "inventory", "schema.history.internal.kafka.topic": "history",
        });
        config.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        config
    }

    #[test]
    fn a_java_class_brings_its_defaults_and_drops_only_tuning() {
        let jdbc =
            |url| json!({"connector.class": "JdbcSinkConnector", "connection.url": url, "connection.user": "ann"});
        let unwrap = json!({"transforms": "u", "transforms.u.type": "io.debezium.transforms.ExtractNewRecordState", "transforms.u.delete.handling.mode": "rewrite"});
        for (config, lines) in [
            (
                mysql(&json!({})),
                &[
                    "url=mysql://dbz%40shop@db:3306/\n",
                    "server.id=184054",
                    "schema.include.list=(?i:inventory)",
                    "tables=.*",
                ][..],
            ),
            (
                mysql(&json!({})),
                &[
                    "decimal.handling.mode=precise",
                    "value.converter.schemas.enable=true",
                    "no effect here: schema.history",
                ],
            ),
            (
                mysql(&json!({"column.mask.with.4.chars": "a.b.c, a.b.d"})),
                &["column.mask.list=4:(?i:a.b.c),4:(?i:a.b.d)"],
            ),
            (
                mysql(&json!({"snapshot.mode": "schema_only", "topic.creation.default.partitions": "-1"})),
                &["snapshot.mode=no_data"],
            ),
            (
                mysql(&unwrap),
                &["transforms.u.type=ExtractNewRecordState", "transforms.u.delete.tombstone.handling.mode=rewrite\n"],
            ),
            (
                jdbc("jdbc:mysql://db/shop?sslMode=VERIFY_IDENTITY"),
                &["url=mysql://ann@db/shop\n", "sslmode=verify-full", "table=${topic}"],
            ),
            (
                json!({"connector.class": "io.confluent.connect.s3.S3SinkConnector", "s3.bucket.name": "lake"}),
                &["url=s3://lake/topics"],
            ),
            (json!({"key.converter": "org.apache.kafka.connect.storage.StringConverter"}), &["key.converter=string"]),
        ] {
            let found = translated(&config);
            assert!(
                lines.iter().all(|line| found.contains(line)) && !found.contains('`') && !found.contains("=-1"),
                "{lines:?} in\n{found}"
            );
        }
    }

    #[test]
    fn what_would_change_the_data_or_store_a_secret_is_refused() {
        for (name, value, advice) in [
            ("column.mask.hash.SHA-256.with.salt.x", "a.b.c", "column.exclude.list"),
            ("skipped.operations", "d", "one of t, none"),
            ("binary.handling.mode", "hex", "it must be bytes"),
            ("value.converter", "io.debezium.converters.CloudEventsConverter", "only JSON"),
            ("schema.history.internal.producer.sasl.jaas.config", "hunter2", "would be stored"),
        ] {
            let found = translated(&mysql(&json!({name: value})));
            assert!(
                found.lines().any(|line| line.starts_with(&format!("`{name}`")) && line.contains(advice)),
                "{name} in\n{found}"
            );
        }
    }
}
