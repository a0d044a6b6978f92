//! The list of all workloads, and the trait through which a plan draws, checks and starts them.
//!
//! Invariant: each workload line of a plan describes one client on its own simulated machine (site). Sites are
//! numbered, and lines are printed, in the order of this list.

use crate::{
    client::Client,
    plan::{
        LineError, Plan, TopicPlan,
        line::{Field, Pairs},
    },
    rng::Rng,
    time::Span,
};

/// The plan line of a workload. `plan_line!` generates its text format and limits.
pub(crate) trait ClientPlan: Field {
    fn kind() -> WorkloadKind
    where
        Self: Sized;

    /// Generates the plan lines for a seed. New workloads must not draw from `shared`, as other lines would change.
    fn draw(seed: u64, shared: &mut Rng) -> Vec<Self>
    where
        Self: Sized;

    /// Adjusts a generated plan for this workload. Plans for real processes are not tuned.
    fn tune(_plan: &mut Plan, _tuning: Tuning)
    where
        Self: Sized,
    {
    }

    /// The mean pause between two requests and their size in bytes. `None`: the client only reads.
    fn load(&self) -> Option<(Span, u64)>;

    /// Validates the line against the rest of the plan. Its fields are already within their limits.
    fn check(&self, _plan: &Plan) -> Result<(), String> {
        Ok(())
    }

    /// Whether the client would mistake the expiry of a committed offset for data loss.
    fn relies_on_offsets(&self) -> bool {
        false
    }

    /// Whether the client joins a consumer group through the SDK. Some such plans run with the default timeouts.
    fn joins_group_with_sdk(&self) -> bool {
        false
    }

    /// Creates this workload's client number `number`. `suffix` is appended to the names of its topics and groups.
    fn client(&self, plan: &Plan, number: usize, suffix: &str) -> Box<dyn Client>;
}

/// The properties that all lines of a workload share.
#[derive(Clone, Copy, Default)]
pub(crate) struct WorkloadKind {
    /// The keyword of the workload's plan lines.
    pub(crate) word: &'static str,
    /// Whether generated network faults may target these clients. Such workloads come first in the list.
    pub(crate) drawn_before_faults: bool,
    /// Whether every plan must have such a client, even after shrinking.
    pub(crate) is_required: bool,
    /// Whether the workload's checks still hold after a fault that loses acknowledged records.
    pub(crate) survives_disaster: bool,
    /// Whether the workload creates topics, whose names start with its keyword and a hyphen.
    pub(crate) owns_topics: bool,
}

impl WorkloadKind {
    pub(super) fn named(word: &'static str) -> Self {
        Self { word, ..Self::default() }
    }
}

/// The randomly chosen parameters that apply to all workloads of a plan.
#[derive(Clone, Copy)]
pub(crate) struct Tuning {
    /// The factor by which busy clients lengthen their pauses.
    pub(crate) slowness: u64,
    pub(crate) may_fill_disks: bool,
}

impl Tuning {
    pub(super) fn slow_down<'a>(self, pauses: impl Iterator<Item = &'a mut Span>) {
        pauses.for_each(|pause| *pause = *pause * self.slowness);
    }
}

macro_rules! workloads {
    ($($(#[$doc:meta])* $field:ident: $module:ident::$line:ident,)*) => {
        $(use super::$module::$line;)*

        /// The topics and the clients of a plan.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct Workload {
            pub topics: Vec<TopicPlan>,
            $($(#[$doc])* pub $field: Vec<$line>,)*
        }

        impl Workload {
            /// Each workload, and how many lines it has.
            pub(crate) fn kinds(&self) -> impl Iterator<Item = (WorkloadKind, usize)> {
                [$(($line::kind(), self.$field.len())),*].into_iter()
            }

            /// Each client's plan line, with its workload and its index within that workload.
            pub(crate) fn lines(&self) -> impl Iterator<Item = (WorkloadKind, usize, &dyn ClientPlan)> {
                let mut lines: Vec<(_, _, &dyn ClientPlan)> = Vec::new();
                $(for (number, line) in self.$field.iter().enumerate() {
                    lines.push(($line::kind(), number, line));
                })*
                lines.into_iter()
            }

            pub(crate) fn parse_line(&mut self, pairs: Pairs<'_>) -> Result<(), LineError> {
                $(if pairs.word == $line::kind().word {
                    return pairs.parse().map(|line| self.$field.push(line));
                })*
                Err(LineError::Extra(pairs.word.to_owned()))
            }

            pub(crate) fn draw(&mut self, seed: u64, shared: &mut Rng, is_wanted: impl Fn(WorkloadKind) -> bool) {
                $(if is_wanted($line::kind()) {
                    self.$field = $line::draw(seed, shared);
                })*
            }

            pub(crate) fn tune(plan: &mut Plan, tuning: Tuning) {
                $($line::tune(plan, tuning);)*
            }

            /// Removes the lines of all unwanted workloads. Returns the keywords of those that had any.
            pub(crate) fn retain(&mut self, is_wanted: impl Fn(WorkloadKind) -> bool) -> Vec<&'static str> {
                let mut removed = Vec::new();
                $(if !is_wanted($line::kind()) && !std::mem::take(&mut self.$field).is_empty() {
                    removed.push($line::kind().word);
                })*
                removed
            }

            /// Removes one of [`Self::lines`]. False if there is no such line, or if it is the last of a required kind.
            pub(crate) fn remove_client(&mut self, index: usize) -> bool {
                let Some((kind, number, _)) = self.lines().nth(index) else { return false };
                $(if kind.word == $line::kind().word && self.$field.len() > usize::from(kind.is_required) {
                    self.$field.remove(number);
                    return true;
                })*
                false
            }
        }
    };
}

workloads! {
    producers: producer::ProducerPlan,
    consumers: consumer::ConsumerPlan,
    /// Clients that send ListOffsets requests for the latest offset and by timestamp.
    probes: probe::ProbePlan,
    /// Clients that create, use and delete topics of their own.
    topic_lifecycle: topic_lifecycle::TopicLifecyclePlan,
    /// Clients that delete the oldest records of their own topics.
    retention: retention::RetentionPlan,
    /// Clients that update keys in their own compacted topics.
    compaction: compaction::CompactionPlan,
    /// Consumer group members that commit offsets. Each kind of client forms its own group.
    members: member::MemberPlan,
    /// Clients that commit offsets to their own consumer groups without joining them.
    offset_commits: offset_commits::OffsetCommitsPlan,
    /// Producers that interpret responses like real client libraries, and whose topics change while they write.
    pipelined: pipelined::PipelinedPlan,
    /// Clients that write to topics of their own in transactions, and read them as read_committed consumers.
    transactions: transactions::TransactionsPlan,
    /// Clients that break the protocol.
    hostiles: hostile::HostilePlan,
    /// The client that changes users, ACLs and quotas, and checks that nodes enforce them.
    access_control: access_control::AccessControlPlan,
    /// Members of one consumer group, which change between the classic protocol and that of KIP-848.
    subscribers: subscriber::SubscriberPlan,
    /// Share groups, each with a topic, a producer and several members.
    queues: queue::QueuePlan,
    /// The client that changes configurations, and sends administrative requests that must be refused.
    config_changes: config_changes::ConfigChangesPlan,
    administration: administration::AdministrationPlan,
    /// Topics with their producers, which are mirrored or backed up within the cluster.
    mirrors: mirror::MirrorPlan,
    /// A source, a pipeline and a queue, which go on in restored backups.
    applications: mirror::ApplicationsPlan,
    /// The client that enables tiered storage on the other clients' topics.
    tiering: tiering::TieringPlan,
    /// The client that changes `compression.type` of the other clients' topics.
    compression: compression::CompressionPlan,
    /// Writers that compete for the next version of a few keys, with conditional append.
    accounts: accounts::AccountsPlan,
}

impl Workload {
    /// Whether it has a client whose plan line begins with `word`. `None` if no workload has that keyword.
    pub fn has(&self, word: &str) -> Option<bool> {
        self.kinds().find(|(kind, _)| kind.word == word).map(|(_, lines)| lines > 0)
    }

    /// Whether any client would mistake the expiry of a committed offset for data loss.
    pub(crate) fn relies_on_offsets(&self) -> bool {
        self.lines().any(|(_, _, line)| line.relies_on_offsets())
    }
}
