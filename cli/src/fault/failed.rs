//! The responses of requests that a fault lets fail.

use bytes::Bytes;
use kauri_protocol::{
    ApiKey, ErrorCode, RequestHeader,
    messages::{
        self, Request,
        fetch::{FetchPartitionData, FetchableTopicResponse},
        offset_commit::{OffsetCommitResponsePartition, OffsetCommitResponseTopic},
        produce::{PartitionProduceResponse, TopicProduceResponse},
        txn_offset_commit::TxnOffsetCommitResponseTopic,
    },
};

/// An error that a healthy cluster gives now and then, and that clients retry. `None` if such requests cannot fail.
pub(crate) fn usual_error(kind: ApiKey) -> Option<ErrorCode> {
    match kind {
        ApiKey::Produce | ApiKey::Fetch => Some(ErrorCode::NotLeaderOrFollower),
        ApiKey::OffsetCommit
        | ApiKey::TxnOffsetCommit
        | ApiKey::InitProducerId
        | ApiKey::AddOffsetsToTxn
        | ApiKey::EndTxn
        | ApiKey::JoinGroup
        | ApiKey::SyncGroup
        | ApiKey::Heartbeat
        | ApiKey::ConsumerGroupHeartbeat
        | ApiKey::ShareGroupHeartbeat => Some(ErrorCode::NotCoordinator),
        ApiKey::ShareFetch | ApiKey::ShareAcknowledge => Some(ErrorCode::ShareSessionNotFound),
        _ => None,
    }
}

/// A Produce with `acks=0` has no response.
pub(crate) fn can_fail(request: &Request) -> bool {
    usual_error(request.api_key()).is_some() && !matches!(request, Request::Produce(produce) if produce.acks == 0)
}

/// The whole frame. It has the error for each partition of the request, or once.
pub(super) fn response_frame(header: &RequestHeader, request: &Request, error_code: ErrorCode) -> Bytes {
    macro_rules! respond {
        ($response:ident { $($fields:tt)* }) => {{
            let response = messages::$response { $($fields)*, ..Default::default() };
            kauri_protocol::header::response_frame(&response, header.api_version, header.correlation_id)
        }};
    }
    let slices = match request {
        Request::Produce(request) => {
            let partition =
                |index| PartitionProduceResponse { index, error_code, base_offset: -1, ..Default::default() };
            let topics = request.topic_data.iter().map(|topic| TopicProduceResponse {
                name: topic.name.clone(),
                topic_id: topic.topic_id,
                partition_responses: topic.partition_data.iter().map(|it| partition(it.index)).collect(),
            });
            respond!(ProduceResponse { responses: topics.collect() })
        }
        // A fetch within a session names only the partitions that have changed.
        Request::Fetch(request) if request.topics.is_empty() => respond!(FetchResponse { error_code }),
        Request::Fetch(request) => {
            let partition = |partition_index| FetchPartitionData {
                partition_index,
                error_code,
                high_watermark: -1,
                records: Some(Default::default()),
                ..Default::default()
            };
            let topics = request.topics.iter().map(|topic| FetchableTopicResponse {
                topic: topic.topic.clone(),
                topic_id: topic.topic_id,
                partitions: topic.partitions.iter().map(|it| partition(it.partition)).collect(),
            });
            respond!(FetchResponse { responses: topics.collect() })
        }
        Request::OffsetCommit(request) => {
            let partition = |partition_index| OffsetCommitResponsePartition { partition_index, error_code };
            let topics = request.topics.iter().map(|topic| OffsetCommitResponseTopic {
                name: topic.name.clone(),
                topic_id: topic.topic_id,
                partitions: topic.partitions.iter().map(|it| partition(it.partition_index)).collect(),
            });
            respond!(OffsetCommitResponse { topics: topics.collect() })
        }
        Request::TxnOffsetCommit(request) => {
            let partition = |partition_index| OffsetCommitResponsePartition { partition_index, error_code };
            let topics = request.topics.iter().map(|topic| TxnOffsetCommitResponseTopic {
                name: topic.name.clone(),
                topic_id: topic.topic_id,
                partitions: topic.partitions.iter().map(|it| partition(it.partition_index)).collect(),
            });
            respond!(TxnOffsetCommitResponse { topics: topics.collect() })
        }
        Request::InitProducerId(_) => respond!(InitProducerIdResponse { error_code }),
        Request::AddOffsetsToTxn(_) => respond!(AddOffsetsToTxnResponse { error_code }),
        Request::EndTxn(_) => respond!(EndTxnResponse { error_code }),
        Request::JoinGroup(_) => respond!(JoinGroupResponse { error_code, protocol_name: Some("".into()) }),
        Request::SyncGroup(_) => respond!(SyncGroupResponse { error_code }),
        Request::Heartbeat(_) => respond!(HeartbeatResponse { error_code }),
        Request::ConsumerGroupHeartbeat(_) => respond!(ConsumerGroupHeartbeatResponse { error_code }),
        Request::ShareGroupHeartbeat(_) => respond!(ShareGroupHeartbeatResponse { error_code }),
        Request::ShareFetch(_) => respond!(ShareFetchResponse { error_code }),
        Request::ShareAcknowledge(_) => respond!(ShareAcknowledgeResponse { error_code }),
        other => unreachable!("{} cannot fail", other.api_key()),
    };
    slices.expect("the response has only what its request's version has").concat().into()
}
