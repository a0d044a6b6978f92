//! One connection to one broker: versions, correlation, order.
//!
//! Invariant: responses are matched to requests by position, and a correlation id that does not match ends the
//! connection, because nothing that follows can be trusted. The first request is ApiVersions; every other request is
//! encoded in the highest version that both sides speak.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use kauri_protocol::{
    api::ApiKey,
    error::ErrorCode,
    header::{RequestHeader, ResponseHeader},
    messages::{
        ApiVersionsRequest, ApiVersionsResponse, DeleteTopicsRequest, FindCoordinatorRequest, LeaveGroupRequest,
        Message, OffsetFetchRequest, Request, Response, update_features::KAURI_VERSION,
    },
    schema::Versions,
    wire::{EncodeError, Reader, Str, Uuid, Writer},
};

use crate::{cluster::CallId, security::AccessError};

/// Why the connection must be closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error("the broker answered a request that was not sent, or in another order")]
    OutOfOrder,
    #[error("the broker's response cannot be decoded: {0}")]
    Malformed(String),
    #[error("the broker and this client have no version of ApiVersions in common")]
    NoCommonVersion,
}

/// The first feature level of Kauri with conditional append.
const CONDITIONS_LEVEL: i16 = 2;

/// Why a request cannot be sent on this connection.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The broker and the client have no version of this API in common.
    #[error("the broker does not support {0} in a version this client speaks")]
    Unsupported(ApiKey),
    /// The request needs a field that the negotiated version lacks.
    #[error("the broker's version of the request cannot express it: {0}")]
    Inexpressible(String),
    /// Unlike the other errors, this one follows the request. Produce never gets it.
    #[error("the response to {api} is longer than this client's limit of {bytes_max} bytes")]
    ResponseTooLong {
        /// The API of the request.
        api: ApiKey,
        /// See [`ClusterConfig::response_bytes_max`](crate::ClusterConfig::response_bytes_max).
        bytes_max: usize,
    },
    /// TLS or the login failed.
    #[error(transparent)]
    Access(#[from] AccessError),
}

/// The protocol state of one connection.
#[derive(Debug)]
pub(crate) struct Connection {
    client_id: Str,
    next_correlation: i32,
    waiting: VecDeque<Waiting>,
    /// The broker's API versions, once the handshake is complete.
    versions: Option<BTreeMap<ApiKey, Versions>>,
    /// Whether the current fetch session has a topic without an id.
    fetches_by_name: bool,
    /// The broker checks or refuses the condition of a record. Others would store the record in any case.
    knows_conditions: bool,
}

#[derive(Debug)]
struct Waiting {
    correlation: i32,
    api: ApiKey,
    version: i16,
    /// `None` for the handshake and for logins.
    call: Option<CallId>,
}

/// The meaning of a received frame.
#[derive(Debug)]
pub(crate) enum Received {
    /// The handshake is over; requests can be sent.
    Ready,
    /// The broker rejected the version of ApiVersions. Send this frame, which uses an older version.
    RetryVersions(Vec<Bytes>),
    /// The response to a request of [`Connection::send_login`].
    Login(Response),
    Response(CallId, Response),
}

pub(crate) fn api_versions_request() -> ApiVersionsRequest {
    ApiVersionsRequest {
        client_software_name: Str::from("kauri-client"),
        client_software_version: Str::from(env!("CARGO_PKG_VERSION")),
        ..Default::default()
    }
}

/// The newest version that can express a request. It names its topics by id only if the caller knows all ids.
fn version_max(request: &Request, fetches_by_name: bool) -> i16 {
    match request {
        Request::Fetch(_) if fetches_by_name => 12,
        Request::OffsetCommit(request) if request.topics.iter().any(|topic| topic.topic_id == Uuid::ZERO) => 9,
        Request::TxnOffsetCommit(request) if request.topics.iter().any(|topic| topic.topic_id == Uuid::ZERO) => 5,
        Request::OffsetFetch(request) => match request.groups.first().and_then(|group| group.topics.as_ref()) {
            Some(topics) if topics.iter().all(|topic| topic.topic_id != Uuid::ZERO) => i16::MAX,
            _ => 9,
        },
        _ => i16::MAX,
    }
}

/// Callers build the newest form of a request. This converts it for a version that has the same data in other fields.
/// Brokers may differ while a cluster is upgraded, so each connection decides for itself.
fn older_form(request: &Request, version: i16) -> Option<Request> {
    Some(match request {
        Request::FindCoordinator(request) if version < 4 => {
            let [key] = &request.coordinator_keys[..] else { return None };
            FindCoordinatorRequest { key: key.clone(), coordinator_keys: Vec::new(), ..request.clone() }.into()
        }
        Request::OffsetFetch(request) if version < 8 => {
            let [group] = &request.groups[..] else { return None };
            let (group_id, topics) = (group.group_id.clone(), group.topics.clone());
            OffsetFetchRequest { group_id, topics, groups: Vec::new(), ..request.clone() }.into()
        }
        Request::LeaveGroup(request) if version < 3 => {
            let [member] = &request.members[..] else { return None };
            LeaveGroupRequest { member_id: member.member_id.clone(), members: Vec::new(), ..request.clone() }.into()
        }
        Request::DeleteTopics(request) if version < 6 && !request.topics.is_empty() => {
            let topic_names = request.topics.iter().map(|topic| topic.name.clone()).collect::<Option<_>>()?;
            DeleteTopicsRequest { topic_names, topics: Vec::new(), ..request.clone() }.into()
        }
        _ => return None,
    })
}

impl Connection {
    pub(crate) fn new(client_id: Str) -> Self {
        Self {
            client_id,
            next_correlation: 0,
            waiting: VecDeque::new(),
            versions: None,
            fetches_by_name: false,
            knows_conditions: false,
        }
    }

    /// The first frame of the connection.
    pub(crate) fn versions_frame(&mut self) -> Vec<Bytes> {
        // Use ApiVersions version 4. Brokers before Kafka 4.4 reject version 5, which costs a second round trip.
        self.versions_frame_in(4)
    }

    fn versions_frame_in(&mut self, version: i16) -> Vec<Bytes> {
        self.encode(&api_versions_request().into(), version, None).expect("ApiVersions can be encoded in every version")
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.versions.is_some()
    }

    pub(crate) fn ignores_conditions(&self) -> bool {
        self.is_ready() && !self.knows_conditions
    }

    /// The number of requests that await a response.
    pub(crate) fn in_flight(&self) -> usize {
        self.waiting.len()
    }

    /// The oldest call in flight.
    pub(crate) fn oldest(&self) -> Option<CallId> {
        self.waiting.front().and_then(|waiting| waiting.call)
    }

    /// The API of the next response.
    pub(crate) fn awaited_api(&self) -> Option<ApiKey> {
        self.waiting.front().map(|waiting| waiting.api)
    }

    /// The highest version of an API that both sides speak.
    pub(crate) fn version(&self, api: ApiKey) -> Option<i16> {
        let theirs = self.versions.as_ref()?.get(&api)?;
        let ours = api.api().supported;
        // Later versions of Produce need topic ids, but producers know their topics only by name.
        let newest = match api {
            ApiKey::Produce => 12,
            // Later versions are for remote storage, and need a timeout for it.
            ApiKey::ListOffsets => 9,
            _ => ours.max,
        };
        let version = newest.min(theirs.max);
        (version >= ours.min && version >= theirs.min).then_some(version)
    }

    /// Encodes a request. `expects_response` is false for Produce with `acks=0`, which has no response.
    pub(crate) fn send(
        &mut self,
        call: CallId,
        request: &Request,
        expects_response: bool,
    ) -> Result<Vec<Bytes>, RequestError> {
        let api = request.api_key();
        if let Request::Fetch(fetch) = request {
            // An incremental fetch may list no topic, and must still have the form of its session.
            self.fetches_by_name &= fetch.session_epoch > 0;
            self.fetches_by_name |= fetch.topics.iter().any(|topic| topic.topic_id.is_zero())
                || fetch.forgotten_topics_data.iter().any(|topic| topic.topic_id.is_zero());
        }
        let newest = version_max(request, self.fetches_by_name);
        let version = self.version(api).ok_or(RequestError::Unsupported(api))?.min(newest);
        let older = older_form(request, version);
        let request = older.as_ref().unwrap_or(request);
        let frame = self
            .encode(request, version, Some(call))
            .map_err(|error| RequestError::Inexpressible(error.to_string()))?;
        if !expects_response {
            self.waiting.pop_back();
        }
        Ok(frame)
    }

    /// The frame of a SASL request, which belongs to no call.
    pub(crate) fn send_login(&mut self, request: &Request) -> Result<Vec<Bytes>, RequestError> {
        let api = request.api_key();
        let version = self.version(api).ok_or(RequestError::Unsupported(api))?;
        self.encode(request, version, None).map_err(|error| RequestError::Inexpressible(error.to_string()))
    }

    fn encode(&mut self, request: &Request, version: i16, call: Option<CallId>) -> Result<Vec<Bytes>, EncodeError> {
        let api = request.api_key();
        let correlation = self.next_correlation;
        let mut writer = Writer::for_frame();
        let header = RequestHeader {
            api_key: api,
            api_version: version,
            correlation_id: correlation,
            client_id: Some(self.client_id.clone()),
        };
        header.encode(&mut writer)?;
        request.encode(&mut writer, version)?;
        let frame = writer.into_frame()?;
        self.next_correlation = correlation.wrapping_add(1);
        self.waiting.push_back(Waiting { correlation, api, version, call });
        Ok(frame)
    }

    /// Decodes one frame from the broker. After an error, [`Connection::abandon`] still returns the affected call.
    pub(crate) fn receive(&mut self, frame: Bytes) -> Result<Received, ConnectionError> {
        let waiting = self.waiting.pop_front().ok_or(ConnectionError::OutOfOrder)?;
        let received = self.interpret(&waiting, frame);
        if received.is_err() {
            self.waiting.push_front(waiting);
        }
        received
    }

    fn interpret(&mut self, waiting: &Waiting, frame: Bytes) -> Result<Received, ConnectionError> {
        let mut reader = Reader::new(frame.clone());
        let malformed = |error: kauri_protocol::wire::DecodeError| ConnectionError::Malformed(error.to_string());
        let header = ResponseHeader::decode(&mut reader, waiting.api, waiting.version).map_err(malformed)?;
        if header.correlation_id != waiting.correlation {
            return Err(ConnectionError::OutOfOrder);
        }
        if waiting.call.is_none() && waiting.api == ApiKey::ApiVersions {
            return self.receive_versions(reader, frame, waiting.version);
        }
        let response = Response::decode(waiting.api, &mut reader, waiting.version).map_err(malformed)?;
        Ok(match waiting.call {
            Some(call) => Received::Response(call, response),
            None => Received::Login(response),
        })
    }

    fn receive_versions(
        &mut self,
        mut reader: Reader,
        frame: Bytes,
        version: i16,
    ) -> Result<Received, ConnectionError> {
        let malformed = |error: kauri_protocol::wire::DecodeError| ConnectionError::Malformed(error.to_string());
        let response = match ApiVersionsResponse::decode(&mut reader, version) {
            // A broker that lacks our version responds in version 0. That may decode by chance, so check the code.
            Ok(response) if response.error_code != ErrorCode::UnsupportedVersion => response,
            Ok(_) | Err(_) => {
                let mut reader = Reader::new(frame);
                ResponseHeader::decode(&mut reader, ApiKey::ApiVersions, 0).map_err(malformed)?;
                let response = ApiVersionsResponse::decode(&mut reader, 0).map_err(malformed)?;
                if response.error_code != ErrorCode::UnsupportedVersion {
                    return Err(ConnectionError::Malformed(response.error_code.to_string()));
                }
                let ours = ApiKey::ApiVersions.api().supported;
                let theirs = response.api_keys.iter().find(|range| range.api_key == i16::from(ApiKey::ApiVersions));
                let next = theirs.map_or(0, |range| range.max_version.min(ours.max));
                if next >= version || next < ours.min {
                    return Err(ConnectionError::NoCommonVersion);
                }
                return Ok(Received::RetryVersions(self.versions_frame_in(next)));
            }
        };
        if response.error_code != ErrorCode::None {
            return Err(ConnectionError::Malformed(response.error_code.to_string()));
        }
        let versions = response.api_keys.iter().filter_map(|range| {
            let api = ApiKey::try_from(range.api_key).ok()?;
            Some((api, Versions { min: range.min_version, max: range.max_version }))
        });
        self.versions = Some(versions.collect());
        let level = response.supported_features.iter().find(|feature| &*feature.name == KAURI_VERSION);
        self.knows_conditions = level.is_some_and(|level| level.max_version >= CONDITIONS_LEVEL);
        Ok(Received::Ready)
    }

    /// Removes and returns the calls in flight.
    pub(crate) fn abandon(&mut self) -> impl Iterator<Item = CallId> + '_ {
        self.waiting.drain(..).filter_map(|waiting| waiting.call)
    }
}

#[cfg(test)]
mod tests {
    use kauri_protocol::messages::{
        FetchRequest, delete_topics::DeleteTopicState, fetch::FetchTopic, leave_group::MemberIdentity,
    };

    use super::*;

    #[test]
    fn requests_whose_fields_moved_keep_their_data_in_every_version() {
        let name = || Str::from("needle");
        let members = vec![MemberIdentity { member_id: name(), ..Default::default() }];
        let topics = vec![DeleteTopicState { name: Some(name()), ..Default::default() }];
        let requests: [Request; 4] = [
            FindCoordinatorRequest { coordinator_keys: vec![name()], ..Default::default() }.into(),
            crate::group::fetch_request(name(), Some(Vec::new())).into(),
            LeaveGroupRequest { members, ..Default::default() }.into(),
            DeleteTopicsRequest { topics, ..Default::default() }.into(),
        ];
        for request in requests {
            let (api, mut connection) = (request.api_key(), Connection::new(Str::default()));
            for max in api.api().supported.min..=api.api().supported.max {
                connection.versions = Some([(api, Versions { min: 0, max })].into());
                let frame = connection.send(CallId(0), &request, true).unwrap().concat();
                assert!(frame.windows(6).any(|bytes| bytes == b"needle"), "{api} version {max}");
            }
        }
    }

    #[test]
    fn a_fetch_session_uses_names_if_a_topic_has_no_id() {
        let mut connection = Connection::new(Str::default());
        connection.versions = Some([(ApiKey::Fetch, Versions { min: 0, max: 15 })].into());
        for (session_epoch, ids, version) in
            [(0, &[1, 0][..], 12), (1, &[], 12), (2, &[1], 12), (0, &[1], 15), (1, &[], 15)]
        {
            let topics = ids.iter().map(|id| FetchTopic { topic_id: Uuid([*id; 16]), ..Default::default() }).collect();
            let request = FetchRequest { session_epoch, topics, ..Default::default() };
            connection.send(CallId(0), &request.into(), true).unwrap();
            assert_eq!(connection.waiting.back().unwrap().version, version);
        }
    }
}
