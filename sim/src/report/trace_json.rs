//! Events, and so histories, as JSON: one object for each, with the sentence that people read and its parts.

use kauri_core::ids::Offset;

use crate::{
    history::{Found, Partition, Sought, Source, Value},
    json::Object,
    report::trace::{Durable, Event, Replica},
    time::Instant,
};

impl Event {
    /// Times are nanoseconds since the run began.
    pub fn json(&self, at: Instant) -> String {
        let object = Object::printed().number("at", at.0).text("kind", self.kind().name()).text("event", self.name());
        let object = match self {
            Self::Started { node, start } => object.number("node", node).number("start", start),
            Self::Reached { node, what } => object.number("node", node).text("what", what),
            Self::Crashed { node, kind, down } => {
                object.number("node", node).text("crash", &format!("{kind:?}").to_lowercase()).number("down", down.0)
            }
            Self::Exited { node, why } => object.number("node", node).text("why", why),
            Self::FaultBegan { entry, fault } | Self::FaultOver { entry, fault } => {
                object.number("entry", entry).text("fault", &fault.to_string())
            }
            Self::Healed => object,
            Self::Note { node, .. } => object.maybe("node", *node),
            Self::Said { .. } => object,
            Self::Sent { partition, value } | Self::Failed { partition, value } => {
                object.number("partition", partition.0).text("value", &value.to_string())
            }
            Self::Acknowledged { partition, value, offset } => {
                object.number("partition", partition.0).text("value", &value.to_string()).number("offset", offset)
            }
            Self::Read { consumer, partition, records, high_watermark, source } => {
                let object = object.number("consumer", consumer).number("partition", partition.0);
                let object =
                    object.list("records", records.iter().map(record)).maybe("high_watermark", *high_watermark);
                let (source, epoch, node) = match source {
                    Source::Followed => ("followed", None, None),
                    Source::Leader { epoch } => ("leader", Some(epoch), None),
                    Source::Node(node) => ("node", None, Some(node)),
                    Source::Replica(node) => ("replica", None, Some(node)),
                };
                object.text("source", source).maybe("epoch", epoch).maybe("node", node)
            }
            Self::EndTold { partition, asked, end } => {
                object.number("partition", partition.0).number("asked", asked.0).number("end", end)
            }
            Self::RecordTold { partition, asked, sought, found } => {
                let since = match sought {
                    Sought::Since(time) => Some(time),
                    Sought::Latest => None,
                };
                let found = found.map(|Found { offset, timestamp, leader_epoch }| {
                    let object = Object::nested().number("offset", offset).number("timestamp", timestamp);
                    object.maybe("epoch", leader_epoch).end()
                });
                let object = object.number("partition", partition.0).number("asked", asked.0);
                object.maybe("since", since).maybe("found", found)
            }
            Self::Group(event) => event.fields(object),
            Self::Refused { what } => object.text("what", what),
            Self::BeganAgain { kept } => object.list("kept", kept.iter().map(kept_record)),
            Self::Replica { node, replica: Replica { group, replica, term, is_leader, commit, applied } } => object
                .number("node", node)
                .number("group", group)
                .number("replica", replica)
                .number("term", term)
                .flag("leads", *is_leader)
                .number("committed", commit)
                .number("applied", applied),
            Self::Message { from, to, sent, spoken } => {
                let sent = sent.map(|sent| sent.0);
                object.number("from", from).number("to", to).maybe("sent", sent).number("group", spoken.envelope.group)
            }
            Self::Durable { node, entries } => {
                object.number("node", node).list("entries", entries.iter().map(Durable::json))
            }
        };
        object.text("text", &self.to_string()).end()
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
            Self::EndTold { .. } => "end-told",
            Self::RecordTold { .. } => "record-told",
            Self::Group(event) => event.name(),
            Self::Refused { .. } => "refused",
            Self::BeganAgain { .. } => "began-again",
            Self::Said { .. } => "said",
            Self::Replica { .. } => "replica",
            Self::Message { .. } => "message",
            Self::Durable { .. } => "durable",
        }
    }
}

fn record((offset, value): &(Offset, Value)) -> String {
    Object::nested().number("offset", offset).text("value", &value.to_string()).end()
}

fn kept_record((partition, offset, value): &(Partition, Offset, Value)) -> String {
    let object = Object::nested().number("partition", partition.0).number("offset", offset);
    object.text("value", &value.to_string()).end()
}

impl Durable {
    fn json(&self) -> String {
        let values = self.values.iter().map(|value| crate::json::string(&value.to_string()));
        Object::nested()
            .number("group", self.group)
            .number("index", self.index)
            .number("term", self.term)
            .list("values", values)
            .end()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::trace_groups::GroupEvent;

    #[test]
    fn an_event_has_its_parts_and_its_sentence() {
        let records = vec![(Offset(4), Value { producer: 1, number: 2 })];
        let (high_watermark, source) = (Some(Offset(9)), Source::Leader { epoch: 6 });
        let read = Event::Read { consumer: 0, partition: Partition(3), records, high_watermark, source };
        assert_eq!(
            read.json(Instant(5)),
            "{\"schema\":1,\"at\":5,\"kind\":\"client\",\"event\":\"read\",\"consumer\":0,\"partition\":3,\
             \"records\":[{\"offset\":4,\"value\":\"p1-2\"}],\"high_watermark\":9,\"source\":\"leader\",\"epoch\":6,\"node\":null,\
             \"text\":\"consumer 0 reads 4 to 4 of partition 3\"}"
        );
    }

    #[test]
    fn what_clients_hear_has_parts_of_its_own() {
        let partition = Partition(3);
        let has = |event: Event, parts: &str| {
            let json = event.json(Instant(5));
            assert!(json.contains(parts), "{json}");
        };
        let found = Some(Found { offset: Offset(4), timestamp: 70, leader_epoch: Some(6) });
        has(
            Event::RecordTold { partition, asked: Instant(2), sought: Sought::Since(60), found },
            "\"event\":\"record-told\",\"partition\":3,\"asked\":2,\"since\":60,\"found\":{\"offset\":4,\"timestamp\":70,\"epoch\":6},",
        );
        has(
            Event::RecordTold { partition, asked: Instant(2), sought: Sought::Latest, found: None },
            "\"since\":null,\"found\":null,",
        );
        let (group, member) = ("g".to_owned(), "a".to_owned());
        has(
            Event::Group(GroupEvent::Owned { group, generation: 2, member, partitions: [partition].into() }),
            "\"kind\":\"client\",\"event\":\"owned\",\"group\":\"g\",\"generation\":2,\"member\":\"a\",\"partitions\":[3],",
        );
        has(
            Event::Group(GroupEvent::CommitTold { partition, position: -1, asked: Instant(2) }),
            "\"event\":\"commit-told\",\"partition\":3,\"position\":-1,\"asked\":2,",
        );
        let kept = vec![(partition, Offset(4), Value { producer: 1, number: 2 })];
        has(Event::BeganAgain { kept }, "\"kept\":[{\"partition\":3,\"offset\":4,\"value\":\"p1-2\"}],");
    }
}
