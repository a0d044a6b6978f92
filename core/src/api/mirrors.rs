//! AlterMirror and DescribeMirrors: the metadata of mirror topics. Both begin with a linearizable metadata read.
//!
//! A mirror repeats AlterMirror every few seconds, so a topic in which nothing differs sends no command. The response
//! waits for the leaders of new partitions. If a state was set, it also waits until the reachable nodes know that: a
//! leader with the old state would refuse producers with an error that they do not retry.

use std::collections::BTreeSet;

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        AlterMirrorRequest, AlterMirrorResponse, DescribeMirrorsRequest, DescribeMirrorsResponse,
        alter_mirror::{AlterMirrorResult, AlterMirrorTopic, MIRRORING, PROMOTED, PROMOTING},
        describe_mirrors::DescribedMirror,
    },
    wire::Str,
};

use super::{
    CONFIRM_WAIT, Operation, Progress, RequestContext, access, done,
    new_leaders::NewLeaders,
    security_changes::{Invalid, Results, await_propagation, confirmed},
    topics, wait, waits_for,
};
use crate::{
    broker::Broker,
    ids::{GroupId, MachineKind, TopicId, Waiter},
    limits::{NODE_TEXT_BYTES_MAX, TOPIC_PARTITIONS_MAX},
    metadata::{
        MetadataCommand, MetadataOutcome, Refusal, TopicConfigs,
        commands::AlterMirror,
        placement::{PlacementRequest, Placer},
        topic::{MirrorSource, MirrorState},
        topic_config::REMOTE_STORAGE_ENABLE,
    },
    replicas::Machine,
    time::Now,
    waits::ControllerError,
};

const STATES: [(i8, MirrorState); 3] =
    [(MIRRORING, MirrorState::Mirroring), (PROMOTING, MirrorState::Promoting), (PROMOTED, MirrorState::Promoted)];

#[derive(Debug, Default)]
struct Altering {
    response: AlterMirrorResponse,
    /// Response positions of the topics that still wait for the controller.
    open: BTreeSet<u32>,
    leaders: NewLeaders,
    sets_state: bool,
}

/// Places the new partitions of one request.
#[derive(Default)]
struct Planner {
    /// Created lazily, because building a placer scans every partition.
    placer: Option<Placer>,
    partitions: i32,
}

waits_for! {
    enum Event {
        Controller { part: u32, outcome: Result<MetadataOutcome, ControllerError> },
        Woken,
        Deadline,
    }
}

pub(super) fn describe(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: DescribeMirrorsRequest,
) -> Progress {
    if let Err(error_code) = access(broker, context).cluster(Operation::Describe) {
        return done(context, &DescribeMirrorsResponse { error_code, ..Default::default() });
    }
    confirmed(broker, now, context, request, |broker, _, context, request, ready| {
        if let Err((error_code, _)) = ready {
            return done(context, &DescribeMirrorsResponse { error_code, ..Default::default() });
        }
        let wanted: Option<BTreeSet<&str>> = request.topics.as_ref().map(|it| it.iter().map(Str::as_str).collect());
        let topics = broker.image().topics().filter_map(|topic| {
            let is_wanted = wanted.as_ref().is_none_or(|wanted| wanted.contains(topic.name.as_str()));
            let mirror = topic.mirror.as_ref().filter(|_| is_wanted)?;
            Some(DescribedMirror {
                name: topic.name.as_str().into(),
                topic_id: topic.id.0,
                partitions: i32::try_from(topic.partitions.len()).expect("a partition count fits 31 bits"),
                state: STATES.iter().find(|(_, state)| *state == mirror.state).expect("STATES lists all states").0,
                source_cluster_id: Str::from(&*mirror.source.cluster),
                source_topic_id: mirror.source.topic.0,
            })
        });
        done(context, &DescribeMirrorsResponse { topics: topics.collect(), ..Default::default() })
    })
}

pub(super) fn alter(broker: &mut Broker, now: Now, context: &RequestContext, request: AlterMirrorRequest) -> Progress {
    match access(broker, context).cluster(Operation::Alter) {
        Ok(()) => confirmed(broker, now, context, request, change),
        Err(code) => change(broker, now, context, request, Err((code, code.message()))),
    }
}

fn change(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: AlterMirrorRequest,
    ready: Result<(), Invalid>,
) -> Progress {
    let (mut pending, mut planner) = (Altering::default(), Planner::default());
    for (topic, part) in request.topics.iter().zip(0..) {
        let mut result = AlterMirrorResult { name: topic.name.clone(), ..Default::default() };
        let started = ready.map_err(|(code, message)| ControllerError::new(code, message)).and_then(|()| {
            let command = planner.plan(broker, topic, &mut result.skipped_configs)?;
            let changes = match broker.replicas.get(&GroupId::METADATA).map(|replica| &replica.machine) {
                Some(Machine::Metadata(state)) => command.check(state)?,
                Some(Machine::Partition(_) | Machine::Coordinator(_)) | None => true,
            };
            pending.sets_state |= command.state.is_some() && !request.validate_only;
            if changes && !request.validate_only {
                let (command, waiter) = (MetadataCommand::AlterMirror(command), Waiter { request: context.id, part });
                broker.cluster.controller_client_mut().call(now.monotonic, command, waiter)?;
                pending.open.insert(part);
            }
            Ok(())
        });
        pending.response.topics.push(result);
        if let Err(error) = started {
            pending.fail(part, &error);
        }
    }
    broker.waits.set_deadline(context.id, context.deadline(request.timeout_ms).max(now.monotonic + CONFIRM_WAIT));
    resume(broker, now, context, pending, Event::Woken)
}

fn resume(broker: &mut Broker, now: Now, context: &RequestContext, mut pending: Altering, event: Event) -> Progress {
    match event {
        Event::Controller { part, outcome } if pending.open.remove(&part) => match outcome {
            Ok(MetadataOutcome::MirrorAltered(id)) => pending.leaders.watch(broker, context.id, part, id),
            Ok(other) => unreachable!("the controller's outcome does not match the command: {other:?}"),
            Err(error) => pending.fail(part, &error),
        },
        Event::Controller { .. } | Event::Woken => {}
        Event::Deadline => {
            let error = ControllerError::new(ErrorCode::RequestTimedOut, "the topic may still be changed");
            let open = std::mem::take(&mut pending.open).into_iter().map(|part| (part, error.clone()));
            for (part, error) in open.chain(pending.leaders.time_out(broker)) {
                pending.fail(part, &error);
            }
            // Calls may still be open, so wait for nothing else. The client repeats the request.
            return done(context, &pending.response);
        }
    }
    if !pending.open.is_empty() || pending.leaders.is_waiting(broker) {
        return wait(pending, resume);
    }
    if !pending.sets_state {
        return done(context, &pending.response);
    }
    broker.stop_waiting(context.id);
    await_propagation(broker, now, context, pending.response)
}

impl Altering {
    fn fail(&mut self, part: u32, error: &ControllerError) {
        let result = &mut self.response.topics[part as usize];
        (result.error_code, result.error_message) = (error.code, Some(Str::from(error.message.as_str())));
    }
}

impl Planner {
    /// The command for one topic. Adds the configurations that it leaves out to `skipped`.
    fn plan(
        &mut self,
        broker: &mut Broker,
        requested: &AlterMirrorTopic,
        skipped: &mut Vec<Str>,
    ) -> Result<AlterMirror, ControllerError> {
        let state = STATES.iter().find(|(code, _)| *code == requested.state).map(|(_, state)| *state);
        if state.is_none() && requested.state != -1 || requested.source_cluster_id.len() > NODE_TEXT_BYTES_MAX {
            return Err(ControllerError::new(ErrorCode::InvalidRequest, "the state or the cluster id is not valid"));
        }
        let configs = requested.configs.as_ref().map(|sent| {
            let mut configs = TopicConfigs::default();
            configs.inherit(&broker.image().dynamic_configs().topic_defaults());
            let refused = sent.iter().filter(|it| !configs.adopt(&it.name, &it.value, it.is_override));
            skipped.extend(refused.map(|it| it.name.clone()));
            let known = broker.image().topic_by_name(&requested.name);
            let own = known.map_or_else(|| configs.clone(), |known| known.mirrored_configs(configs.clone()));
            if known.is_none_or(|known| !known.configs.is_tiered())
                && let Err(Refusal::InvalidTiering(_)) = broker.image().check_tiering(None, &own)
            {
                configs.copy_from(&TopicConfigs::default(), REMOTE_STORAGE_ENABLE);
                skipped.push(REMOTE_STORAGE_ENABLE.into());
            }
            configs
        });
        let mut command = AlterMirror {
            name: requested.name.to_string(),
            source: MirrorSource {
                cluster: requested.source_cluster_id.as_str().into(),
                topic: TopicId(requested.source_topic_id),
            },
            topic: TopicId::default(),
            state,
            first_index: 0,
            partitions: Vec::new(),
            source_epoch: requested.leader_epoch.max(0).unsigned_abs(),
            configs,
        };
        match broker.image().topic_by_name(&requested.name).cloned() {
            None if state.is_some() => return Err(ErrorCode::UnknownTopicOrPartition.into()),
            None => {
                let placer = self.admit(broker, requested.partitions, 0)?;
                let demand = PlacementRequest::default_factor(requested.partitions, broker.config.replication_factor());
                let creation = topics::plan_topic(broker, placer, &requested.name, &demand, Vec::new(), None)?;
                if creation.machine != MachineKind::PARTITION {
                    let message = "an internal topic cannot be a mirror";
                    return Err(ControllerError::new(ErrorCode::InvalidTopicException, message));
                }
                (command.topic, command.partitions) = (creation.topic, creation.partitions);
            }
            Some(known) => {
                known.check_mirror(&command.source, state)?;
                let count = i32::try_from(known.partitions.len()).expect("a partition count fits 31 bits");
                command.first_index = count.unsigned_abs();
                if requested.partitions > count {
                    let placer = self.admit(broker, requested.partitions, count)?;
                    let growth = topics::plan_partitions(broker, placer, &known, requested.partitions, None, None)?;
                    command.partitions = growth.partitions;
                }
            }
        }
        Ok(command)
    }

    /// Returns the placer if the request may still grow a topic from `has` to `wanted` partitions.
    fn admit(&mut self, broker: &Broker, wanted: i32, has: i32) -> Result<&mut Placer, ControllerError> {
        if !(1..=TOPIC_PARTITIONS_MAX).contains(&wanted) {
            return Err(Refusal::InvalidPartitions.into());
        }
        if self.partitions + wanted - has > TOPIC_PARTITIONS_MAX {
            let message = format!("a request creates at most {TOPIC_PARTITIONS_MAX} partitions: repeat it");
            return Err(ControllerError::new(ErrorCode::ThrottlingQuotaExceeded, message));
        }
        self.partitions += wanted - has;
        Ok(self.placer.get_or_insert_with(|| Placer::new(broker.image())))
    }
}

impl Results for AlterMirrorResponse {
    fn results(&mut self) -> impl Iterator<Item = (&mut ErrorCode, &mut Option<Str>)> {
        self.topics.iter_mut().map(|result| (&mut result.error_code, &mut result.error_message))
    }
}
