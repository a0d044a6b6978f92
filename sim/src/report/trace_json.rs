//! Serializes trace events as JSON: one object each, with structured fields and a readable text.

use kauri_core::ids::{GroupId, Offset};
use serde_json::{Value as Json, json};

use crate::{
    history::{Found, Partition, SearchTarget, Source, Value},
    report::{
        trace::{Durable, Event, Replica, Traced},
        with_schema,
    },
    time::Instant,
    world::node::node_id,
};

impl Traced<'_> {
    /// Times are nanoseconds since the run began.
    pub fn json(&self) -> Json {
        let mut object = self.event.json(self.at);
        object["text"] = self.text().into();
        if let Some(client) = self.client_name() {
            object["client"] = client.into();
        }
        let partition = object["partition"].as_u64().map(|number| self.names.partition(Partition(number as u32)));
        if let Some(name) = partition.or_else(|| Some(self.names.group(GroupId(object["group"].as_u64()?)))) {
            object["name"] = name.into();
        }
        object
    }
}

impl Event {
    /// As [`Traced::json`], without names.
    pub fn json(&self, at: Instant) -> Json {
        let mut object = self.fields();
        object["at"] = at.0.into();
        object["kind"] = self.kind().name().into();
        object["event"] = self.name().into();
        object["text"] = self.to_string().into();
        with_schema(object)
    }

    fn fields(&self) -> Json {
        let id = |node: &usize| node_id(*node).0;
        match self {
            Self::Started { node, start } => json!({ "node": id(node), "start": start }),
            Self::Reached { node, what } => json!({ "node": id(node), "what": what }),
            Self::Crashed { node, kind, down } => json!({ "node": id(node), "crash": kind.name(), "down": down.0 }),
            Self::Exited { node, why } => json!({ "node": id(node), "why": why }),
            Self::FaultBegan { entry, fault, injected } | Self::FaultOver { entry, fault, injected } => {
                let injected: Json = injected.iter().map(ToString::to_string).collect();
                json!({ "entry": entry, "fault": fault.to_string(), "injected": injected })
            }
            Self::Healed | Self::ClientNote { .. } => json!({}),
            Self::Note { node, .. } => json!({ "node": node.as_ref().map(id) }),
            Self::Sent { partition, value } | Self::Failed { partition, value } => {
                json!({ "partition": partition.0, "value": value.to_string() })
            }
            Self::LatestOffset { partition, requested_at, end } => {
                json!({ "partition": partition.0, "asked": requested_at.0, "end": end.0 })
            }
            Self::Refused { what } => json!({ "what": what }),
            Self::HistoryRestarted { kept } => json!({ "kept": kept.iter().map(placed_record).collect::<Json>() }),
            Self::Replica { node, replica: Replica { group, replica, term, is_leader, commit, applied } } => json!({
                "node": id(node),
                "group": group.0,
                "replica": replica.0,
                "term": term.0,
                "leads": is_leader,
                "committed": commit.0,
                "applied": applied.0,
            }),
            Self::Message { from, to, sent, spoken } => {
                json!({ "from": id(from), "to": id(to), "sent": sent.map(|sent| sent.0), "group": spoken.envelope.group.0 })
            }
            Self::Durable { node, entries } => {
                json!({ "node": id(node), "entries": entries.iter().map(entry).collect::<Json>() })
            }
            Self::Acknowledged { partition, value, offset } => placed_record(&(*partition, *offset, *value)),
            Self::Group(event) => event.fields(),
            Self::Read { consumer, partition, records, high_watermark, source } => {
                let (source, epoch, node) = match source {
                    Source::Followed => ("followed", None, None),
                    Source::Leader { epoch } => ("leader", Some(epoch), None),
                    Source::Node(node) => ("node", None, Some(node)),
                    Source::Replica(node) => ("replica", None, Some(node)),
                };
                json!({
                    "consumer": consumer,
                    "partition": partition.0,
                    "records": records.iter().map(record).collect::<Json>(),
                    "high_watermark": high_watermark.map(|offset| offset.0),
                    "source": source,
                    "epoch": epoch,
                    "node": node.map(id),
                })
            }
            Self::OffsetForTimestamp { partition, requested_at, sought, found } => {
                let since = match sought {
                    SearchTarget::Since(time) => Some(time),
                    SearchTarget::Latest => None,
                };
                let found = found.map(|Found { offset, timestamp, leader_epoch }| {
                    json!({ "offset": offset.0, "timestamp": timestamp, "epoch": leader_epoch })
                });
                json!({ "partition": partition.0, "asked": requested_at.0, "since": since, "found": found })
            }
        }
    }

    fn name(&self) -> &'static str {
        match self {
            Self::Started { .. } => "started",
            Self::Reached { .. } => "reached",
            Self::Crashed { .. } => "crashed",
            Self::Exited { .. } => "exited",
            Self::FaultBegan { .. } => "fault-began",
            Self::FaultOver { .. } => "fault-over",
            Self::Healed => "healed",
            Self::Note { .. } => "note",
            Self::Sent { .. } => "sent",
            Self::Acknowledged { .. } => "acknowledged",
            Self::Failed { .. } => "failed",
            Self::Read { .. } => "read",
            Self::LatestOffset { .. } => "end-told",
            Self::OffsetForTimestamp { .. } => "record-told",
            Self::Group(event) => event.name(),
            Self::Refused { .. } => "refused",
            Self::HistoryRestarted { .. } => "began-again",
            Self::ClientNote { .. } => "said",
            Self::Replica { .. } => "replica",
            Self::Message { .. } => "message",
            Self::Durable { .. } => "durable",
        }
    }
}

fn record((offset, value): &(Offset, Value)) -> Json {
    json!({ "offset": offset.0, "value": value.to_string() })
}

pub(super) fn placed_record((partition, offset, value): &(Partition, Offset, Value)) -> Json {
    json!({ "partition": partition.0, "offset": offset.0, "value": value.to_string() })
}

fn entry(Durable { group, index, term, values, .. }: &Durable) -> Json {
    let values: Json = values.iter().map(Value::to_string).collect();
    json!({ "group": group.0, "index": index.0, "term": term.0, "values": values })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::trace_groups::GroupEvent;

    #[test]
    fn an_event_has_fields_and_a_text() {
        let records = vec![(Offset(4), Value { producer: 1, number: 2 })];
        let (high_watermark, source) = (Some(Offset(9)), Source::Leader { epoch: 6 });
        let read = Event::Read { consumer: 0, partition: Partition(3), records, high_watermark, source };
        assert_eq!(
            read.json(Instant(5)),
            json!({
                "schema": 2, "at": 5, "kind": "client", "event": "read", "consumer": 0, "partition": 3,
                "records": [{"offset": 4, "value": "p1-2"}], "high_watermark": 9, "source": "leader",
                "epoch": 6, "node": null, "text": "consumer 0 reads 4 to 4 of partition #3"
            })
        );
    }

    #[test]
    fn client_responses_have_structured_fields() {
        let partition = Partition(3);
        let has = |event: Event, parts: Json| {
            let json = event.json(Instant(5));
            assert!(parts.as_object().unwrap().iter().all(|(key, part)| json.get(key) == Some(part)), "{json}");
        };
        let found = Some(Found { offset: Offset(4), timestamp: 70, leader_epoch: Some(6) });
        has(
            Event::OffsetForTimestamp { partition, requested_at: Instant(2), sought: SearchTarget::Since(60), found },
            json!({
                "event": "record-told", "partition": 3, "asked": 2, "since": 60, "found": {"offset": 4,
                "timestamp": 70, "epoch": 6}
            }),
        );
        has(
            Event::OffsetForTimestamp {
                partition,
                requested_at: Instant(2),
                sought: SearchTarget::Latest,
                found: None,
            },
            json!({ "since": null, "found": null }),
        );
        let (group, member) = ("g".to_owned(), "a".to_owned());
        has(
            Event::Group(GroupEvent::Owned { group, generation: 2, member, partitions: [partition].into() }),
            json!({
                "kind": "client", "event": "owned", "group": "g", "generation": 2, "member": "a",
                "partitions": [3]
            }),
        );
        has(
            Event::Group(GroupEvent::CommitFetched { partition, position: -1, requested_at: Instant(2) }),
            json!({ "event": "commit-told", "partition": 3, "position": -1, "asked": 2 }),
        );
        let kept = vec![(partition, Offset(4), Value { producer: 1, number: 2 })];
        has(Event::HistoryRestarted { kept }, json!({ "kept": [{"partition": 3, "offset": 4, "value": "p1-2"}] }));
    }
}
