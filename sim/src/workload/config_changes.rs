//! An administrator who changes configurations that affect no other client, and sends requests that must be refused.
//!
//! It repeats a list of stories. After any other response than the expected one it begins the story again, because a
//! node may be behind or a lost request may take effect late. So a wrong response shows as a story that never ends.

use kauri_protocol::{
    ErrorCode::{
        self, InvalidConfig, InvalidPartitions, InvalidReplicaAssignment, InvalidReplicationFactor, InvalidRequest,
        InvalidTopicException, TopicAlreadyExists, UnknownTopicOrPartition,
    },
    Reader, RequestMessage, Str,
    messages::{
        AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, CreatePartitionsRequest,
        CreatePartitionsResponse, CreateTopicsResponse, DescribeConfigsRequest, DescribeConfigsResponse,
        IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
        alter_partition_reassignments::{ReassignablePartition, ReassignableTopic},
        create_partitions::CreatePartitionsTopic,
        create_topics::CreatableReplicaAssignment,
        describe_configs::DescribeConfigsResource,
        incremental_alter_configs::{ChangedConfig, ChangedResource},
    },
};

use self::{
    Resource::{Cluster, Group, Node, Topic},
    Step::{Alter, Create, CreateOn, Grow, Reassign, Shows},
};
use super::{
    ClientPlan, WorkloadKind,
    plain::{
        kafka::Kafka,
        requests,
        sequential::{SequentialClient, SequentialDriver},
        wire,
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
    time::{Instant, Span},
    world::node::node_id,
};

plan_line! {
    pub struct ConfigChangesPlan {
        /// The mean pause between requests.
        pub pause: Span [PAUSES],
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
        let mut kafka =
            Kafka::new(format!("config_changes-{number}"), plan, Rng::new(plan.seed, "config_changes", number, 0));
        let (node, story) = (kafka.any_node(), kafka.rng.index(STORIES.len()));
        let topic = Str::from(plan.workload.topics[0].name.clone());
        let client =
            ConfigChangesClient { kafka, topic, node, story, step: 0, is_last: false, is_done: false, error: OK };
        Box::new(SequentialDriver::new(client, self.pause))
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
    Shows(Resource, &'static str, &'static str),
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

const STORIES: &[&[Step]] = &[
    &[
        Alter(Topic, "flush.ms", SET, "7", OK),
        Alter(Cluster, "log.flush.interval.ms", SET, "9", OK),
        Shows(Topic, "flush.ms", "7"),
        Alter(Topic, "flush.ms", DELETE, "", OK),
        Shows(Topic, "flush.ms", "9"),
    ],
    &[
        Alter(Cluster, "log.flush.interval.ms", DELETE, "", OK),
        Alter(Topic, "flush.ms", DELETE, "", OK),
        Shows(Topic, "flush.ms", "9223372036854775807"),
    ],
    &[
        Alter(Topic, LIST, SET, "0:1,0:2", OK),
        Alter(Topic, LIST, APPEND, "0:2,0:3", OK),
        Alter(Topic, LIST, SUBTRACT, "0:1", OK),
        Shows(Topic, LIST, "0:2,0:3"),
    ],
    &[
        Alter(Node, MEMBERS, SET, "300", OK),
        Alter(Cluster, MEMBERS, SET, "400", OK),
        Shows(Node, MEMBERS, "300"),
        Alter(Node, MEMBERS, DELETE, "", OK),
        Shows(Node, MEMBERS, "400"),
    ],
    &[
        Alter(Group, LOCK, SET, "60000", OK),
        Alter(Group, LOCK, SET, "60001", InvalidConfig),
        Shows(Group, LOCK, "60000"),
    ],
    &[Alter(Group, LOCK, DELETE, "", OK), Shows(Group, LOCK, "30000")],
    &[Alter(Group, "share.auto.offset.reset", SET, "by_duration:P1DT2H", OK)],
    &[Alter(Group, "share.auto.offset.reset", SET, "by_duration:2H", InvalidConfig)],
    &[Alter(Group, "unknown", SET, "1", InvalidConfig), Alter(Topic, "unknown", SET, "1", InvalidConfig)],
    &[Alter(Topic, "flush.ms", SET, "-1", InvalidConfig), Alter(Topic, "flush.ms", APPEND, "1", InvalidConfig)],
    &[Alter(Cluster, "node.id", SET, "1", InvalidRequest), Alter(Node, "log.retention.ms", SET, "1", InvalidRequest)],
    &[Create("no spaces", 1, 1, InvalidTopicException), Create("..", 1, 1, InvalidTopicException)],
    &[Shows(Topic, "retention.ms", "-1"), Create("", 1, 1, TopicAlreadyExists)],
    &[Create("refused", 0, 1, InvalidPartitions), Create("refused", 1, 99, InvalidReplicationFactor)],
    &[CreateOn(&[1, 1], InvalidReplicaAssignment), CreateOn(&[99], InvalidReplicaAssignment)],
    &[Grow("", 1, InvalidPartitions), Grow("refused", 2, UnknownTopicOrPartition)],
    &[Reassign(0, &[1, 1], InvalidReplicaAssignment), Reassign(0, &[99], InvalidReplicaAssignment)],
    &[Reassign(0, &[], InvalidReplicaAssignment), Reassign(9_999, &[1], UnknownTopicOrPartition)],
];

struct ConfigChangesClient {
    kafka: Kafka<Step>,
    topic: Str,
    node: usize,
    story: usize,
    step: usize,
    /// The chaos is over, so the client stops after this story.
    is_last: bool,
    is_done: bool,
    error: ErrorCode,
}

impl ConfigChangesClient {
    fn resource(&self, resource: Resource) -> (i8, Str) {
        match resource {
            Topic => (2, self.topic.clone()),
            Group => (32, Str::from(self.kafka.name.clone())),
            Cluster => (4, Str::default()),
            Node => (4, Str::from(node_id(self.node).to_string())),
        }
    }

    fn topic(&self, name: &'static str) -> Str {
        if name.is_empty() { self.topic.clone() } else { Str::from_static(name) }
    }

    fn send<M: RequestMessage>(&mut self, now: Instant, request: &M, step: Step) {
        self.kafka.request(now, self.node, request, M::API.supported.max, step);
    }
}

impl SequentialClient for ConfigChangesClient {
    type Step = Step;
    const RETRY: Span = Span::milliseconds(100);

    fn kafka(&self) -> &Kafka<Step> {
        &self.kafka
    }

    fn kafka_mut(&mut self) -> &mut Kafka<Step> {
        &mut self.kafka
    }

    fn ask(&mut self, now: Instant) -> Step {
        let (step, timeout_ms) = (STORIES[self.story][self.step], 5_000);
        match step {
            Alter(resource, key, config_operation, value, _) => {
                let (resource_type, resource_name) = self.resource(resource);
                let configs = vec![ChangedConfig { name: key.into(), config_operation, value: Some(value.into()) }];
                let resources = vec![ChangedResource { resource_type, resource_name, configs }];
                self.send(now, &IncrementalAlterConfigsRequest { resources, validate_only: false }, step);
            }
            Shows(resource, key, _) => {
                let (resource_type, resource_name) = self.resource(resource);
                let configuration_keys = Some(vec![key.into()]);
                let resources = vec![DescribeConfigsResource { resource_type, resource_name, configuration_keys }];
                self.send(now, &DescribeConfigsRequest { resources, ..Default::default() }, step);
            }
            Create(name, partitions, factor, _) => {
                self.send(now, &requests::create_topic(self.topic(name), partitions, factor, Vec::new()), step);
            }
            CreateOn(nodes, _) => {
                let mut request = requests::create_topic("refused".into(), -1, -1, Vec::new());
                let assignment = CreatableReplicaAssignment { partition_index: 0, broker_ids: nodes.to_vec() };
                request.topics[0].assignments = vec![assignment];
                self.send(now, &request, step);
            }
            Grow(name, count, _) => {
                let topics = vec![CreatePartitionsTopic { name: self.topic(name), count, assignments: None }];
                self.send(now, &CreatePartitionsRequest { topics, timeout_ms, validate_only: false }, step);
            }
            Reassign(partition_index, nodes, _) => {
                let partitions = vec![ReassignablePartition { partition_index, replicas: Some(nodes.to_vec()) }];
                let topics = vec![ReassignableTopic { name: self.topic.clone(), partitions }];
                self.send(now, &AlterPartitionReassignmentsRequest { timeout_ms, topics, ..Default::default() }, step);
            }
        }
        step
    }

    fn on_response(&mut self, _: Instant, step: Step, version: i16, body: &mut Reader) -> Result<(), String> {
        let mut is_shown = true;
        let (error, expected) = match step {
            Alter(.., expected) => {
                let told: IncrementalAlterConfigsResponse = wire::read(body, version)?;
                (told.responses.first().map(|it| it.error_code), expected)
            }
            Shows(.., value) => {
                let told: DescribeConfigsResponse = wire::read(body, version)?;
                is_shown = told.results.iter().flat_map(|it| &it.configs).any(|it| it.value.as_deref() == Some(value));
                (told.results.first().map(|it| it.error_code), OK)
            }
            Create(.., expected) | CreateOn(_, expected) => {
                (wire::read::<CreateTopicsResponse>(body, version)?.topics.first().map(|it| it.error_code), expected)
            }
            Grow(.., expected) => {
                let told: CreatePartitionsResponse = wire::read(body, version)?;
                (told.results.first().map(|it| it.error_code), expected)
            }
            Reassign(.., expected) => {
                let told: AlterPartitionReassignmentsResponse = wire::read(body, version)?;
                let partition = told.responses.iter().flat_map(|it| &it.partitions).next();
                (Some(partition.map_or(told.error_code, |it| it.error_code)), expected)
            }
        };
        self.error = error.ok_or_else(|| format!("the response to {step:?} is empty"))?;
        if self.error == OK && expected != OK {
            return Err(format!("{step:?} is not refused"));
        }
        self.step += 1;
        if self.error != expected || !is_shown {
            self.lost(step);
        } else if self.step == STORIES[self.story].len() {
            (self.story, self.step, self.is_done) = ((self.story + 1) % STORIES.len(), 0, self.is_last);
        }
        Ok(())
    }

    fn lost(&mut self, _: Step) {
        (self.node, self.step) = (self.kafka.any_node(), 0);
    }

    fn knows_target(&self) -> bool {
        true
    }

    fn heal(&mut self) {
        self.is_last = true;
    }

    fn has_done_everything(&self) -> bool {
        self.is_done
    }

    fn last_error(&self) -> Option<ErrorCode> {
        Some(self.error)
    }
}
