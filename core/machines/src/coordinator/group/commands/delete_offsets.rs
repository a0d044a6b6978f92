//! An administrator deletes offsets, but not those of topics that members read (KIP-496).

use kauri_base::{
    codec::{CodecError, Decoder, Encode},
    ids::PartitionIndex,
};

use super::Verdict;
use crate::coordinator::group::{
    classic::ClassicGroup,
    reply::{GroupReply, Refusal},
    subscription::CONSUMER,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteOffsets {
    pub topics: Vec<(Box<str>, Vec<PartitionIndex>)>,
}

impl DeleteOffsets {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_count(self.topics.len());
        for (topic, partitions) in &self.topics {
            out.put_text(topic);
            out.put_count(partitions.len());
            partitions.iter().for_each(|partition| out.put_i32(partition.0));
        }
    }

    pub(super) fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let partition = |from: &mut Decoder<'_>| Ok(PartitionIndex(from.i32()?));
        Ok(Self { topics: from.list(6, |from| Ok((from.text()?.into(), from.list(4, partition)?)))? })
    }

    pub(super) fn apply(self, group: &mut ClassicGroup) -> Verdict {
        if !group.members.is_empty() && &*group.protocol_type != CONSUMER {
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
