//! An administrator who changes configurations that affect no other client, and sends requests that must be refused.
//!
//! It repeats a list of scripts. After any other response than the expected one it begins the script again, because a
//! node may be behind or a lost request may take effect late. So a wrong response shows as a script that never ends.

use kauri_protocol::{
    ErrorCode::{
        self, InvalidConfig, InvalidPartitions, InvalidReplicaAssignment, InvalidReplicationFactor, InvalidRequest,
        InvalidTopicException, TopicAlreadyExists, UnknownTopicOrPartition,
    },
    RequestMessage, Str,
    messages::{
        AlterPartitionReassignmentsRequest, CreatePartitionsRequest, DescribeConfigsRequest,
        IncrementalAlterConfigsRequest,
        alter_partition_reassignments::{ReassignablePartition, ReassignableTopic},
        create_partitions::CreatePartitionsTopic,
        create_topics::CreatableReplicaAssignment,
        describe_configs::DescribeConfigsResource,
        incremental_alter_configs::{ChangedConfig, ChangedResource},
    },
};

use self::{
    Resource::{Cluster, Group, Node, Topic},
    Step::{Alter, Create, CreateOn, Describe, Grow, Reassign},
};
use super::{
    ClientPlan, WorkloadKind,
    raw::{
        operations::first,
        program::{AsyncKafka, CallError, Pacing},
        requests::{self, BROKER_RESOURCE, GROUP_RESOURCE, TOPIC_RESOURCE},
    },
};
use crate::{
    client::Client,
    plan::{
        Plan,
        limits::{PAUSES, REQUEST_BYTES},
        line::plan_line,
    },
    rng::Rng,
    time::Span,
    world::node::node_id,
};

plan_line! {
    pub struct ConfigChangesPlan {
        /// The mean pause between requests.
        pub pause: Span [PAUSES] = Default(Span::milliseconds(300)),
    }
}

impl ClientPlan for ConfigChangesPlan {
    fn kind() -> WorkloadKind {
        WorkloadKind::named("config_changes")
    }

    /// Half of all seeds have this client.
    fn draw(seed: u64, _: &mut Rng) -> Vec<Self> {
        let mut rng = Rng::new(seed, "plan configurers", 0, 0);
        (0..rng.below(2)).map(|_| Self { pause: Span::milliseconds(*rng.pick(&[300, 1_000])) }).collect()
    }

    fn load(&self) -> Option<(Span, u64)> {
        Some((self.pause, REQUEST_BYTES))
    }

    fn check(&self, plan: &Plan) -> Result<(), String> {
        if plan.workload.config_changes.len() > 1 {
            Err("two such clients undo each other's work".to_owned())
        } else {
            Ok(())
        }
    }

    fn client(&self, plan: &Plan, number: usize, _: &str) -> Box<dyn Client> {
        let pacing = Pacing::new(self.pause, self.pause);
        let (kafka, mut rng) = AsyncKafka::new(format!("config_changes-{number}"), plan, pacing);
        let topic = Str::from(&plan.workload.topics[0].name);
        let client = ConfigChangesClient { kafka: kafka.clone(), topic, node: kafka.any_node() };
        kafka.spawn(client.run(rng.index(SCRIPTS.len())))
    }
}

#[derive(Clone, Copy, Debug)]
enum Resource {
    /// The plan's first topic.
    Topic,
    Group,
    Cluster,
    /// The node that gets the request.
    Node,
}

/// A request with its expected response. An empty topic name stands for the plan's first topic.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// IncrementalAlterConfigs with a key, an operation and a value.
    Alter(Resource, &'static str, i8, &'static str, ErrorCode),
    /// DescribeConfigs shows this value for the key.
    Describe(Resource, &'static str, &'static str),
    /// CreateTopics with a number of partitions and a replication factor.
    Create(&'static str, i32, i16, ErrorCode),
    /// CreateTopics with the node ids of one partition.
    CreateOn(&'static [i32], ErrorCode),
    Grow(&'static str, i32, ErrorCode),
    Reassign(i32, &'static [i32], ErrorCode),
}

const OK: ErrorCode = ErrorCode::None;
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;
const LIST: &str = "leader.replication.throttled.replicas";
const MEMBERS: &str = "group.share.max.size";
const LOCK: &str = "share.record.lock.duration.ms";

const SCRIPTS: &[&[Step]] = &[
    &[
        Alter(Topic, "flush.ms", SET, "7", OK),
        Alter(Cluster, "log.flush.interval.ms", SET, "9", OK),
        Describe(Topic, "flush.ms", "7"),
        Alter(Topic, "flush.ms", DELETE, "", OK),
        Describe(Topic, "flush.ms", "9"),
    ],
    &[
        Alter(Cluster, "log.flush.interval.ms", DELETE, "", OK),
        Alter(Topic, "flush.ms", DELETE, "", OK),
        Describe(Topic, "flush.ms", "9223372036854775807"),
    ],
    &[
        Alter(Topic, LIST, SET, "0:1,0:2", OK),
        Alter(Topic, LIST, APPEND, "0:2,0:3", OK),
        Alter(Topic, LIST, SUBTRACT, "0:1", OK),
        Describe(Topic, LIST, "0:2,0:3"),
    ],
    &[
        Alter(Node, MEMBERS, SET, "300", OK),
        Alter(Cluster, MEMBERS, SET, "400", OK),
        Describe(Node, MEMBERS, "300"),
        Alter(Node, MEMBERS, DELETE, "", OK),
        Describe(Node, MEMBERS, "400"),
    ],
    &[
        Alter(Group, LOCK, SET, "60000", OK),
        Alter(Group, LOCK, SET, "60001", InvalidConfig),
        Describe(Group, LOCK, "60000"),
    ],
    &[Alter(Group, LOCK, DELETE, "", OK), Describe(Group, LOCK, "30000")],
    &[Alter(Group, "share.auto.offset.reset", SET, "by_duration:P1DT2H", OK)],
    &[Alter(Group, "share.auto.offset.reset", SET, "by_duration:2H", InvalidConfig)],
    &[Alter(Group, "unknown", SET, "1", InvalidConfig), Alter(Topic, "unknown", SET, "1", InvalidConfig)],
    &[Alter(Topic, "flush.ms", SET, "-1", InvalidConfig), Alter(Topic, "flush.ms", APPEND, "1", InvalidConfig)],
    &[Alter(Cluster, "node.id", SET, "1", InvalidRequest), Alter(Node, "log.retention.ms", SET, "1", InvalidRequest)],
    &[Create("no spaces", 1, 1, InvalidTopicException), Create("..", 1, 1, InvalidTopicException)],
    &[Describe(Topic, "retention.ms", "-1"), Create("", 1, 1, TopicAlreadyExists)],
    &[Create("refused", 0, 1, InvalidPartitions), Create("refused", 1, 99, InvalidReplicationFactor)],
    &[CreateOn(&[1, 1], InvalidReplicaAssignment), CreateOn(&[99], InvalidReplicaAssignment)],
    &[Grow("", 1, InvalidPartitions), Grow("refused", 2, UnknownTopicOrPartition)],
    &[Reassign(0, &[1, 1], InvalidReplicaAssignment), Reassign(0, &[99], InvalidReplicaAssignment)],
    &[Reassign(0, &[], InvalidReplicaAssignment), Reassign(9_999, &[1], UnknownTopicOrPartition)],
];

struct ConfigChangesClient {
    kafka: AsyncKafka,
    topic: Str,
    node: usize,
}

impl ConfigChangesClient {
    async fn run(mut self, first_script: usize) -> Result<(), String> {
        for script in SCRIPTS.iter().cycle().skip(first_script) {
            while let Err(error) = self.run_script(script).await {
                if let CallError::Violation(violation) = error {
                    return Err(violation);
                }
                self.node = self.kafka.any_node();
            }
            if self.kafka.is_healed() {
                break;
            }
        }
        Ok(())
    }

    async fn run_script(&self, script: &[Step]) -> Result<(), CallError> {
        for step in script {
            self.execute(*step).await.inspect_err(|error| self.kafka.set_status(format!("{step:?}: {error:?}")))?;
        }
        Ok(())
    }

    /// Fails unless the response is the expected one.
    async fn execute(&self, step: Step) -> Result<(), CallError> {
        let timeout_ms = 5_000;
        let (error, expected) = match step {
            Alter(resource, key, config_operation, value, expected) => {
                let (resource_type, resource_name) = self.resource(resource);
                let configs = vec![ChangedConfig { name: key.into(), config_operation, value: Some(value.into()) }];
                let resources = vec![ChangedResource { resource_type, resource_name, configs }];
                let response = self.call(&IncrementalAlterConfigsRequest { resources, validate_only: false }).await?;
                (first(response.responses)?.error_code, expected)
            }
            Describe(resource, key, value) => {
                let (resource_type, resource_name) = self.resource(resource);
                let configuration_keys = Some(vec![key.into()]);
                let resources = vec![DescribeConfigsResource { resource_type, resource_name, configuration_keys }];
                let response = self.call(&DescribeConfigsRequest { resources, ..Default::default() }).await?;
                let result = first(response.results)?;
                if result.configs.iter().all(|config| config.value.as_deref() != Some(value)) {
                    return Err(CallError::Code(result.error_code));
                }
                (result.error_code, OK)
            }
            Create(name, partitions, factor, expected) => {
                let request = requests::create_topic(self.topic(name), partitions, factor, Vec::new());
                (first(self.call(&request).await?.topics)?.error_code, expected)
            }
            CreateOn(nodes, expected) => {
                let mut request = requests::create_topic("refused".into(), -1, -1, Vec::new());
                let assignment = CreatableReplicaAssignment { partition_index: 0, broker_ids: nodes.to_vec() };
                request.topics[0].assignments = vec![assignment];
                (first(self.call(&request).await?.topics)?.error_code, expected)
            }
            Grow(name, count, expected) => {
                let topics = vec![CreatePartitionsTopic { name: self.topic(name), count, assignments: None }];
                let response = self.call(&CreatePartitionsRequest { topics, timeout_ms, validate_only: false }).await?;
                (first(response.results)?.error_code, expected)
            }
            Reassign(partition_index, nodes, expected) => {
                let partitions = vec![ReassignablePartition { partition_index, replicas: Some(nodes.to_vec()) }];
                let topics = vec![ReassignableTopic { name: self.topic.clone(), partitions }];
                let request = AlterPartitionReassignmentsRequest { timeout_ms, topics, ..Default::default() };
                let response = self.call(&request).await?;
                let partition = response.responses.iter().flat_map(|topic| &topic.partitions).next();
                (partition.map_or(response.error_code, |partition| partition.error_code), expected)
            }
        };
        match error {
            _ if error == expected => Ok(()),
            OK => Err(format!("{step:?} is not refused").into()),
            _ => Err(CallError::Code(error)),
        }
    }

    async fn call<M: RequestMessage>(&self, request: &M) -> Result<M::Response, CallError> {
        self.kafka.call_version(self.node, request, M::API.supported.max).await
    }

    fn resource(&self, resource: Resource) -> (i8, Str) {
        match resource {
            Topic => (TOPIC_RESOURCE, self.topic.clone()),
            Group => (GROUP_RESOURCE, self.kafka.name()),
            Cluster => (BROKER_RESOURCE, Str::default()),
            Node => (BROKER_RESOURCE, Str::from(node_id(self.node).to_string())),
        }
    }

    fn topic(&self, name: &'static str) -> Str {
        if name.is_empty() { self.topic.clone() } else { Str::from_static(name) }
    }
}
