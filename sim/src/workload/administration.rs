//! An administrator who inspects, changes and deletes groups, transactional ids and imported ACLs.
//!
//! Each script has a new name for its resources, so every response is known in advance and any other is a violation. A
//! lost request or a retriable error ends the script, and the next one begins. After the chaos each must succeed once.

use std::fmt::Debug;

use bytes::Bytes;
use kauri_core::limits::OFFSETS_RETENTION;
use kauri_protocol::{
    ErrorCode::{
        self, FencedMemberEpoch, GroupIdNotFound, GroupSubscribedToTopic, IllegalGeneration, InconsistentGroupProtocol,
        InvalidProducerIdMapping, InvalidRegularExpression, InvalidTransactionTimeout, InvalidTxnState, NonEmptyGroup,
        NotCoordinator, UnknownMemberId, UnsupportedAssignor,
    },
    RequestMessage, Str,
    messages::{
        alter_share_group_offsets::{AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic},
        consumer_group_heartbeat::{JOIN_EPOCH, LEAVE_EPOCH},
        create_acls::AclCreation,
        delete_acls::DeleteAclsFilter,
        delete_share_group_offsets::DeleteShareGroupOffsetsRequestTopic,
        describe_share_group_offsets::DescribeShareGroupOffsetsRequestGroup,
        join_group::JoinGroupRequestProtocol,
        offset_commit::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        offset_delete::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic},
        offset_fetch::OffsetFetchRequestTopic,
        sync_group::SyncGroupRequestAssignment,
        *,
    },
};

use super::{
    ClientPlan, Tuning, WorkloadKind,
    raw::{
        operations::first,
        program::{AsyncKafka, CallError, Pacing, check},
        requests::{GROUP_KEY, TOPIC_RESOURCE, TRANSACTION_KEY},
    },
    subscriber::classic::subscription,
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
};

const OK: ErrorCode = ErrorCode::None;
/// Longer than a run, so that nothing expires in the middle of a script.
const TIMEOUT_MS: i32 = 600_000;
const SCRIPTS: usize = 5;

/// Regular expressions in which `@` stands for the topic's name, and whether they match it.
const PATTERNS: [(&str, bool); 10] = [
    ("@", true),
    ("@.+", false),
    ("^(?:x|@)$", true),
    (r"\Q@\E\d?", true),
    (r"(?i)@[^\w-]*", true),
    ("x{0,3}@", true),
    ("x{1,3}@", false),
    (r"[[:upper:]]@", false),
    (r"@|\.", true),
    (r"@\b.", false),
];

plan_line! {
    pub struct AdministrationPlan {
        /// The mean pause between requests.
        pub pause: Span [PAUSES] = Default(Span::milliseconds(100)),
    }
}

impl ClientPlan for AdministrationPlan {
    fn kind() -> WorkloadKind {
        WorkloadKind::named("administration")
    }

    /// Half of all seeds have this client.
    fn draw(seed: u64, _: &mut Rng) -> Vec<Self> {
        let mut rng = Rng::new(seed, "plan administration", 0, 0);
        (0..rng.below(2)).map(|_| Self { pause: Span::milliseconds(*rng.pick(&[30, 100])) }).collect()
    }

    fn tune(plan: &mut Plan, tuning: Tuning) {
        // Drop these clients if a clock jump may legitimately expire their offsets.
        if plan.agreed_time().may_leap(OFFSETS_RETENTION) {
            plan.workload.administration.clear();
        }
        tuning.slow_down(plan.workload.administration.iter_mut().map(|line| &mut line.pause));
    }

    fn load(&self) -> Option<(Span, u64)> {
        Some((self.pause, REQUEST_BYTES))
    }

    fn relies_on_offsets(&self) -> bool {
        true
    }

    fn client(&self, plan: &Plan, number: usize, _: &str) -> Box<dyn Client> {
        let pacing = Pacing::new(self.pause, Span::milliseconds(200));
        let (kafka, rng) = AsyncKafka::new(format!("administration-{number}"), plan, pacing);
        let (topic, has_acls) = (Str::from(&plan.workload.topics[0].name), plan.configuration.security);
        let delays_joins = plan.configuration.default_timeouts;
        let client =
            Administrator { kafka: kafka.clone(), rng, topic, has_acls, delays_joins, name: Str::default(), node: 0 };
        kafka.spawn(client.run())
    }
}

struct Administrator {
    kafka: AsyncKafka,
    rng: Rng,
    /// The plan's first topic. Scripts use its partition 0.
    topic: Str,
    has_acls: bool,
    /// The first join of a classic group takes longer than this client waits for a response.
    delays_joins: bool,
    /// The group, transactional id or principal of the current script, and the node that gets its requests.
    name: Str,
    node: usize,
}

type Verdict = Result<(), CallError>;

/// A retriable error ends the script. Any other one that is not `expected` is a violation.
fn expect(what: &str, error: ErrorCode, expected: ErrorCode) -> Verdict {
    if error != expected && error.is_retriable() { check(error) } else { equal(what, error, expected) }
}

fn equal<T: PartialEq + Debug>(what: &str, found: T, expected: T) -> Verdict {
    if found == expected { Ok(()) } else { Err(format!("{what} gives {found:?}, and not {expected:?}").into()) }
}

impl Administrator {
    async fn run(mut self) -> Result<(), String> {
        let (mut script, mut left, mut attempts) = (self.rng.index(SCRIPTS), SCRIPTS, 0);
        while left > 0 {
            attempts += 1;
            self.name = format!("{}-{attempts}", self.kafka.name()).into();
            self.kafka.set_status(format!("script {script}"));
            let (is_final, result) = (self.kafka.is_healed(), self.run_script(script).await);
            let has_succeeded = self.kafka.tolerate(result)?.is_some();
            left -= usize::from(is_final && has_succeeded);
            script = (script + usize::from(has_succeeded || !is_final)) % SCRIPTS;
        }
        Ok(())
    }

    async fn run_script(&mut self, script: usize) -> Verdict {
        let key_type = if script == 3 { TRANSACTION_KEY } else { GROUP_KEY };
        self.node = self.kafka.find_coordinator(key_type, self.name.clone()).await?;
        match script {
            0 => self.classic_group().await,
            1 => self.consumer_group().await,
            2 => self.share_group().await,
            3 => self.transaction().await,
            _ if self.has_acls => self.imported_acls().await,
            _ => Ok(()),
        }
    }

    async fn classic_group(&self) -> Verdict {
        let group_id = || self.name.clone();
        self.commit(5, OK).await?;
        self.is_listed(Some(("classic", "Empty"))).await?;
        if self.delays_joins {
            return self.delete_with_offsets().await;
        }
        let metadata = subscription(std::slice::from_ref(&self.topic), &Default::default());
        let join = JoinGroupRequest {
            group_id: group_id(),
            session_timeout_ms: TIMEOUT_MS,
            rebalance_timeout_ms: TIMEOUT_MS,
            protocol_type: "consumer".into(),
            protocols: vec![JoinGroupRequestProtocol { name: "range".into(), metadata: metadata.clone() }],
            ..Default::default()
        };
        // Version 3 is the last one that needs no member id.
        let joined = self.kafka.call_version(self.node, &join, 3).await?;
        expect("a join", joined.error_code, OK)?;
        let (member_id, generation_id, assignment) = (joined.member_id, joined.generation_id, Bytes::from("all"));
        let assignments =
            vec![SyncGroupRequestAssignment { member_id: member_id.clone(), assignment: assignment.clone() }];
        let sync = SyncGroupRequest {
            group_id: group_id(),
            generation_id,
            member_id: member_id.clone(),
            assignments,
            ..Default::default()
        };
        expect("a sync", self.kafka.call_version(self.node, &sync, 3).await?.error_code, OK)?;
        let group =
            first(self.call(&DescribeGroupsRequest { groups: vec![group_id()], ..Default::default() }).await?.groups)?;
        expect("DescribeGroups", group.error_code, OK)?;
        let members = Vec::from_iter(
            group.members.into_iter().map(|it| (it.member_id, it.member_metadata, it.member_assignment)),
        );
        let expected = ("Stable".into(), "range".into(), vec![(member_id.clone(), metadata, assignment)]);
        equal("DescribeGroups", (group.group_state, group.protocol_data, members), expected)?;

        self.is_protected().await?;
        let other = JoinGroupRequest { protocol_type: "connect".into(), ..join };
        expect(
            "a join of another type",
            self.kafka.call_version(self.node, &other, 3).await?.error_code,
            InconsistentGroupProtocol,
        )?;
        let early = HeartbeatRequest {
            group_id: group_id(),
            generation_id: generation_id + 1,
            member_id: member_id.clone(),
            ..Default::default()
        };
        expect("a heartbeat of the next generation", self.call(&early).await?.error_code, IllegalGeneration)?;
        let leave = LeaveGroupRequest { group_id: group_id(), member_id, ..Default::default() };
        expect("a leave", self.kafka.call_version(self.node, &leave, 2).await?.error_code, OK)?;
        self.delete_with_offsets().await
    }

    async fn consumer_group(&mut self) -> Verdict {
        let (pattern, matches) = *self.rng.pick(&PATTERNS);
        let regex = Some(Str::from(pattern.replace('@', &self.topic)));
        self.commit(5, OK).await?;
        let member = ConsumerGroupHeartbeatRequest {
            group_id: self.name.clone(),
            member_id: self.name.clone(),
            ..Default::default()
        };
        let join = ConsumerGroupHeartbeatRequest {
            member_epoch: JOIN_EPOCH,
            rebalance_timeout_ms: TIMEOUT_MS,
            subscribed_topic_regex: regex.clone(),
            topic_partitions: Some(Vec::new()),
            ..member.clone()
        };
        let invalid = ConsumerGroupHeartbeatRequest { subscribed_topic_regex: Some("a{2,1}".into()), ..join.clone() };
        expect("an invalid expression", self.call(&invalid).await?.error_code, InvalidRegularExpression)?;
        let unknown = ConsumerGroupHeartbeatRequest { server_assignor: Some("unknown".into()), ..join.clone() };
        expect("an unknown assignor", self.call(&unknown).await?.error_code, UnsupportedAssignor)?;
        let mut heartbeat = join;
        loop {
            let response = self.call(&heartbeat).await?;
            expect("a heartbeat", response.error_code, OK)?;
            heartbeat = ConsumerGroupHeartbeatRequest { member_epoch: response.member_epoch, ..member.clone() };
            let describe = ConsumerGroupDescribeRequest { group_ids: vec![self.name.clone()], ..Default::default() };
            let group = first(self.call(&describe).await?.groups)?;
            expect("ConsumerGroupDescribe", group.error_code, OK)?;
            let described = first(group.members)?;
            equal("ConsumerGroupDescribe", &described.subscribed_topic_regex, &regex)?;
            let has_topic = described.assignment.topic_partitions.iter().any(|it| it.topic_name == self.topic);
            equal(pattern, has_topic && !matches, false)?;
            if group.group_state == "Stable" && has_topic == matches {
                break;
            }
        }
        if matches {
            self.is_protected().await?;
        }
        let ahead = ConsumerGroupHeartbeatRequest { member_epoch: heartbeat.member_epoch + 100, ..member.clone() };
        expect("a heartbeat of a later epoch", self.call(&ahead).await?.error_code, FencedMemberEpoch)?;
        let leave = ConsumerGroupHeartbeatRequest { member_epoch: LEAVE_EPOCH, ..member };
        expect("a leave", self.call(&leave).await?.error_code, OK)?;
        self.is_listed(Some(("consumer", "Empty"))).await?;
        self.delete_with_offsets().await
    }

    async fn share_group(&mut self) -> Verdict {
        let (keeps_group, group_id) = (self.rng.coin(), || self.name.clone());
        let partitions = vec![AlterShareGroupOffsetsRequestPartition { partition_index: 0, start_offset: 0 }];
        let topics = vec![AlterShareGroupOffsetsRequestTopic { topic_name: self.topic.clone(), partitions }];
        let alter = AlterShareGroupOffsetsRequest { group_id: group_id(), topics };
        let altered = self.call(&alter).await?;
        expect("AlterShareGroupOffsets", altered.error_code, OK)?;
        expect("AlterShareGroupOffsets", first(first(altered.responses)?.partitions)?.error_code, OK)?;
        self.has_start_offsets(&[0]).await?;
        self.commit(5, GroupIdNotFound).await?;

        let member = ShareGroupHeartbeatRequest { group_id: group_id(), member_id: group_id(), ..Default::default() };
        let join = ShareGroupHeartbeatRequest { subscribed_topic_names: Some(vec!["absent".into()]), ..member.clone() };
        expect("a join", self.call(&join).await?.error_code, OK)?;
        let group = first(
            self.call(&ShareGroupDescribeRequest { group_ids: vec![group_id()], ..Default::default() }).await?.groups,
        )?;
        expect("ShareGroupDescribe", group.error_code, OK)?;
        equal("ShareGroupDescribe", Some(first(group.members)?.subscribed_topic_names), join.subscribed_topic_names)?;
        expect("a reset with a member", self.call(&alter).await?.error_code, NonEmptyGroup)?;
        self.delete_group(NonEmptyGroup).await?;
        let leave = ShareGroupHeartbeatRequest { member_epoch: LEAVE_EPOCH, ..member };
        expect("a leave", self.call(&leave).await?.error_code, OK)?;
        self.is_listed(Some(("share", "Empty"))).await?;

        if keeps_group {
            let topics = vec![DeleteShareGroupOffsetsRequestTopic { topic_name: self.topic.clone() }];
            let deleted = self.call(&DeleteShareGroupOffsetsRequest { group_id: group_id(), topics }).await?;
            expect("DeleteShareGroupOffsets", deleted.error_code, OK)?;
            expect("DeleteShareGroupOffsets", first(deleted.responses)?.error_code, OK)?;
            return self.has_start_offsets(&[]).await;
        }
        self.delete_group(OK).await?;
        self.is_listed(None).await
    }

    async fn transaction(&self) -> Verdict {
        let (transactional_id, transaction_timeout_ms) = (self.name.clone(), TIMEOUT_MS);
        let init = InitProducerIdRequest {
            transactional_id: Some(self.name.clone()),
            transaction_timeout_ms,
            producer_id: -1,
            producer_epoch: -1,
        };
        let endless = InitProducerIdRequest { transaction_timeout_ms: i32::MAX, ..init.clone() };
        expect("an endless timeout", self.call(&endless).await?.error_code, InvalidTransactionTimeout)?;
        let InitProducerIdResponse { error_code, producer_id, producer_epoch, .. } = self.call(&init).await?;
        expect("InitProducerId", error_code, OK)?;
        self.has_transaction(producer_id, &["Empty"]).await?;
        let end = |committed| EndTxnRequest {
            transactional_id: transactional_id.clone(),
            producer_id,
            producer_epoch,
            committed,
        };
        // Version 4 is the last one that keeps the epoch.
        let send = async |request: EndTxnRequest| {
            Ok::<_, CallError>(self.kafka.call_version(self.node, &request, 4).await?.error_code)
        };
        expect("a commit of nothing", send(end(true)).await?, InvalidTxnState)?;
        let add = AddOffsetsToTxnRequest {
            transactional_id: self.name.clone(),
            producer_id,
            producer_epoch,
            group_id: self.name.clone(),
        };
        let stranger = AddOffsetsToTxnRequest { producer_id: producer_id + 1, ..add.clone() };
        expect("another producer id", self.call(&stranger).await?.error_code, InvalidProducerIdMapping)?;
        expect("AddOffsetsToTxn", self.call(&add).await?.error_code, OK)?;
        self.has_transaction(producer_id, &["Ongoing"]).await?;
        expect("an abort", send(end(false)).await?, OK)?;
        self.has_transaction(producer_id, &["PrepareAbort", "CompleteAbort"]).await?;
        expect("a commit after the abort", send(end(true)).await?, InvalidTxnState)
    }

    /// The ACLs are on the topics `a` to `d` of a principal that no client has.
    async fn imported_acls(&self) -> Verdict {
        const LITERAL: i8 = 3;
        const READ: i8 = 3;
        const ALLOW: i8 = 3;
        const ANY: i8 = 1;
        let principal = Str::from(format!("User:{}", self.name));
        let acl = |topic: char| AclCreation {
            resource_type: TOPIC_RESOURCE,
            resource_name: format!("administration-{topic}").into(),
            resource_pattern_type: LITERAL,
            principal: principal.clone(),
            host: "*".into(),
            operation: READ,
            permission_type: ALLOW,
        };
        let import = async |source: &str, topics: &str, expected: &str| {
            let (source_cluster_id, acls) =
                (format!("{}-{source}", self.name).into(), Some(topics.chars().map(acl).collect()));
            let response = self.call(&ImportSecurityRequest { source_cluster_id, acls, ..Default::default() }).await?;
            expect("ImportSecurity", response.error_code, OK)?;
            let describe = DescribeAclsRequest {
                resource_type_filter: ANY,
                pattern_type_filter: ANY,
                principal_filter: Some(principal.clone()),
                operation: ANY,
                permission_type: ANY,
                ..Default::default()
            };
            let described = self.call(&describe).await?;
            expect("DescribeAcls", described.error_code, OK)?;
            let found = String::from_iter(described.resources.iter().filter_map(|it| it.resource_name.chars().last()));
            equal(&format!("an import of {topics:?}"), found.as_str(), expected)
        };
        import("source", "ab", "ab").await?;
        import("other", "", "ab").await?;
        import("source", "a", "a").await?;
        import("other", "b", "a").await?;
        let created = self.call(&CreateAclsRequest { creations: vec![acl('d')] }).await?;
        expect("CreateAcls", first(created.results)?.error_code, OK)?;
        let filters = vec![DeleteAclsFilter {
            resource_type_filter: ANY,
            resource_name_filter: Some(acl('a').resource_name),
            pattern_type_filter: ANY,
            principal_filter: Some(principal.clone()),
            host_filter: None,
            operation: ANY,
            permission_type: ANY,
        }];
        expect("DeleteAcls", first(self.call(&DeleteAclsRequest { filters }).await?.filter_results)?.error_code, OK)?;
        import("source", "abcd", "bcd").await?;
        import("source", "", "d").await
    }

    /// Checks that a member of the group keeps others from deleting or changing its offsets.
    async fn is_protected(&self) -> Verdict {
        self.delete_group(NonEmptyGroup).await?;
        self.delete_offset(GroupSubscribedToTopic).await?;
        self.commit(6, UnknownMemberId).await
    }

    /// Deletes an empty group that has committed the offset 5.
    async fn delete_with_offsets(&self) -> Verdict {
        self.has_offset(5).await?;
        self.delete_offset(OK).await?;
        self.has_offset(-1).await?;
        self.commit(7, OK).await?;
        self.delete_group(OK).await?;
        self.has_offset(-1).await?;
        self.is_listed(None).await?;
        self.delete_group(GroupIdNotFound).await
    }

    async fn commit(&self, committed_offset: i64, expected: ErrorCode) -> Verdict {
        let committed_metadata = Some(committed_offset.to_string().into());
        let partitions =
            vec![OffsetCommitRequestPartition { committed_offset, committed_metadata, ..Default::default() }];
        let topics = vec![OffsetCommitRequestTopic { name: self.topic.clone(), partitions, ..Default::default() }];
        let request = OffsetCommitRequest {
            group_id: self.name.clone(),
            generation_id_or_member_epoch: -1,
            topics,
            ..Default::default()
        };
        let response = self.kafka.call_version(self.node, &request, 9).await?;
        expect("a commit", first(first(response.topics)?.partitions)?.error_code, expected)
    }

    async fn has_offset(&self, offset: i64) -> Verdict {
        let topics = vec![OffsetFetchRequestTopic {
            name: self.topic.clone(),
            partition_indexes: vec![0],
            ..Default::default()
        }];
        let found = first(first(self.kafka.fetch_offsets(self.node, self.name.clone(), topics, 9).await?)?.partitions)?;
        let metadata = if offset < 0 { String::new() } else { offset.to_string() };
        equal("OffsetFetch", (found.committed_offset, found.metadata.unwrap_or_default()), (offset, metadata.into()))
    }

    async fn delete_offset(&self, expected: ErrorCode) -> Verdict {
        let partitions = vec![OffsetDeleteRequestPartition { partition_index: 0 }];
        let topics = vec![OffsetDeleteRequestTopic { name: self.topic.clone(), partitions }];
        let response = self.call(&OffsetDeleteRequest { group_id: self.name.clone(), topics }).await?;
        expect("OffsetDelete", response.error_code, OK)?;
        expect("OffsetDelete", first(first(response.topics)?.partitions)?.error_code, expected)
    }

    async fn delete_group(&self, expected: ErrorCode) -> Verdict {
        let response = self.call(&DeleteGroupsRequest { groups_names: vec![self.name.clone()] }).await?;
        expect("DeleteGroups", first(response.results)?.error_code, expected)
    }

    /// `expected` has the group's type and state.
    async fn is_listed(&self, expected: Option<(&str, &str)>) -> Verdict {
        let response = self.call(&ListGroupsRequest::default()).await?;
        expect("ListGroups", response.error_code, OK)?;
        match response.groups.iter().find(|group| group.group_id == self.name) {
            // The node may no longer be the group's coordinator.
            None if expected.is_some() => check(NotCoordinator),
            found => equal("ListGroups", found.map(|it| (it.group_type.as_str(), it.group_state.as_str())), expected),
        }
    }

    async fn has_start_offsets(&self, expected: &[i64]) -> Verdict {
        let groups = vec![DescribeShareGroupOffsetsRequestGroup { group_id: self.name.clone(), topics: None }];
        let group = first(self.call(&DescribeShareGroupOffsetsRequest { groups }).await?.groups)?;
        expect("DescribeShareGroupOffsets", group.error_code, OK)?;
        let partitions = || group.topics.iter().flat_map(|topic| &topic.partitions);
        partitions().try_for_each(|partition| expect("DescribeShareGroupOffsets", partition.error_code, OK))?;
        equal("DescribeShareGroupOffsets", &Vec::from_iter(partitions().map(|it| it.start_offset))[..], expected)
    }

    async fn has_transaction(&self, producer_id: i64, states: &[&str]) -> Verdict {
        let request = DescribeTransactionsRequest { transactional_ids: vec![self.name.clone()] };
        let found = first(self.call(&request).await?.transaction_states)?;
        expect("DescribeTransactions", found.error_code, OK)?;
        let state = states.iter().find(|state| found.transaction_state == **state).unwrap_or(&states[0]);
        let described = (found.producer_id, found.transaction_timeout_ms, found.transaction_state.as_str());
        equal("DescribeTransactions", described, (producer_id, TIMEOUT_MS, state))
    }

    async fn call<M: RequestMessage>(&self, request: &M) -> Result<M::Response, CallError> {
        self.kafka.call_version(self.node, request, M::API.supported.max).await
    }
}
