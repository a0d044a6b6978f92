//! An administrator deletes offsets, but not those of topics that members read (KIP-496).

use kauri_base::ids::PartitionIndex;

use super::CommandResult;
use crate::coordinator::group::{
    any_group::Group,
    reply::{GroupReply, Refusal},
    subscription::CONSUMER,
};

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct DeleteOffsets {
        pub topics: Vec<(Box<str>, Vec<PartitionIndex>)>,
    }
}

impl DeleteOffsets {
    pub(super) fn apply(self, group: &mut Group) -> CommandResult {
        if group.member_count() > 0 && group.protocol_type() != CONSUMER {
            return Err(Refusal::NotEmpty);
        }
        let read = group.topics_read();
        let is_read = |topic: &str| read.as_ref().is_none_or(|read| read.contains(topic));
        let topics = self.topics.into_iter().map(|(topic, partitions)| (is_read(&topic), topic, partitions));
        let topics: Vec<(bool, Box<str>, Vec<PartitionIndex>)> = topics.collect();
        let mut each = Vec::new();
        for (is_read, topic, partitions) in topics {
            for partition in partitions {
                if !is_read {
                    group.offsets.forget(&topic, partition);
                }
                each.push(if is_read { Err(Refusal::Subscribed) } else { Ok(()) });
            }
        }
        Ok(Some(GroupReply::Each(each)))
    }
}
