//! Requests of Kafka's protocol as they are, and the client's clock, for tools that need more than the operations.
//!
//! Invariant: no other operation of `Admin` takes or returns a wire message.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use kauri_protocol::{
    api::ApiKey,
    error::ErrorCode,
    messages::{DescribeReplicasRequest, DescribeReplicasResponse, Request, RequestMessage, Response},
    wire::Str,
};

use super::{
    Admin, AdminError,
    call::{Call, Failure, check},
    dispatcher::Route,
};
use crate::{Result, connection::RequestError, io::Now, metadata::Metadata};

/// Adds wire messages and the host's clock to [`Admin`]. Import it to call these methods.
#[allow(async_fn_in_trait, reason = "callers use `Admin` itself, so they see that its futures are `Send`")]
pub trait RawAdmin {
    /// A handle that sends to `node` what any broker could answer, and [fails fast](Admin::fail_fast).
    #[must_use]
    fn pinned_to(&self, node: i32) -> Self;

    /// Sends a request to any broker, or to the coordinator of `group`. It must be safe to repeat: it is sent again
    /// until `read` returns a value or an error code that is not retriable.
    ///
    /// # Errors
    /// That error code, or one of the [common errors](Admin#errors).
    async fn request<R, T>(
        &self,
        group: Option<&str>,
        request: R,
        read: impl FnMut(R::Response) -> Result<T, ErrorCode>,
    ) -> Result<T>
    where
        R: RequestMessage<Response: TryFrom<Response, Error = ApiKey>> + Clone + Into<Request>;

    /// Sends a request to one broker, once.
    ///
    /// # Errors
    /// `Unavailable` as soon as an attempt to connect fails, or the connection breaks.
    async fn request_once<R>(&self, node: i32, request: R) -> Result<R::Response>
    where
        R: RequestMessage<Response: TryFrom<Response, Error = ApiKey>> + Into<Request>;

    /// The Raft state of a node's replicas, for one topic or all. Kauri only.
    ///
    /// # Errors
    /// `Unavailable` if the node is down. `AccessDenied` without `Describe` on the cluster.
    async fn describe_replicas(&self, node: i32, topic: Option<&str>) -> Result<DescribeReplicasResponse>;

    /// As [`Self::describe_replicas`], for a range of positions among these topics' partitions. They are ordered by
    /// topic name and index, with internal topics last. An empty range describes only the node and its metadata group.
    ///
    /// # Errors
    /// As [`Self::describe_replicas`].
    async fn describe_replicas_in(
        &self,
        node: i32,
        topic: Option<&str>,
        positions: Range<i32>,
    ) -> Result<DescribeReplicasResponse>;

    /// Refreshes the metadata of these topics, and tracks them from now on. Brokers are asked in turn, and a
    /// partition's leader epoch never goes back.
    ///
    /// # Errors
    /// Only the [common errors](Admin#errors). A missing topic has an error code in the result.
    async fn refresh_metadata(&self, topics: &BTreeSet<Str>) -> Result<Metadata>;

    /// The time of the client's [`Host`](crate::driver::Host), which is virtual in a simulation.
    fn now(&self) -> Now;

    /// The timeout of each operation.
    fn time_limit(&self) -> Duration;

    /// Waits by the host's clock. Ends early if the client has closed.
    async fn sleep(&self, duration: Duration);
}

impl RawAdmin for Admin {
    fn pinned_to(&self, node: i32) -> Self {
        Self { pinned_node: Some(node), ..self.clone().fail_fast() }
    }

    async fn request<R, T>(
        &self,
        group: Option<&str>,
        request: R,
        mut read: impl FnMut(R::Response) -> Result<T, ErrorCode>,
    ) -> Result<T>
    where
        R: RequestMessage<Response: TryFrom<Response, Error = ApiKey>> + Clone + Into<Request>,
    {
        let failure = |error: ErrorCode| match error.is_retriable() {
            true => Failure::Retriable(error),
            false => Failure::Final(AdminError::Refused { error, message: None }),
        };
        self.call(group.map_or(Route::Any, Route::group), request, |response| read(response).map_err(failure)).await
    }

    async fn request_once<R>(&self, node: i32, request: R) -> Result<R::Response>
    where
        R: RequestMessage<Response: TryFrom<Response, Error = ApiKey>> + Into<Request>,
    {
        let mut call = Call::new(Route::Node(node), self.now().monotonic, self.timeout);
        let (_, outcome) = call.attempt(self, request.into(), true).await?;
        let response = outcome.map_err(|error| AdminError::TimedOut { last: format!("node {node}: {error}") })?;
        Ok(response.try_into().expect("a response is decoded as its request's API"))
    }

    async fn describe_replicas(&self, node: i32, topic: Option<&str>) -> Result<DescribeReplicasResponse> {
        self.describe_replicas_in(node, topic, 0..i32::MAX).await
    }

    async fn describe_replicas_in(
        &self,
        node: i32,
        topic: Option<&str>,
        positions: Range<i32>,
    ) -> Result<DescribeReplicasResponse> {
        let (skip, limit) = (positions.start, positions.end.saturating_sub(positions.start));
        let request = DescribeReplicasRequest { topic: topic.map(Str::from), skip, limit };
        self.call(Route::Node(node), request, |response| check(response.error_code, None).map(|()| response)).await
    }

    async fn refresh_metadata(&self, topics: &BTreeSet<Str>) -> Result<Metadata> {
        let deadline = self.now().monotonic + self.timeout;
        let generation = self.dispatch(|dispatcher| dispatcher.refresh(topics))?;
        let found = self.dispatcher.wait_for(|state| {
            let is_late = state.has_passed(self.dispatcher.now(), deadline);
            let cluster = state.machine.cluster();
            let has_topics = || topics.iter().all(|topic| cluster.metadata().topics.contains_key(topic));
            if cluster.metadata_generation() > generation && has_topics() {
                Some(Ok(cluster.metadata().clone()))
            } else if let Some(error) = cluster.rejection() {
                Some(Err(RequestError::from(error.clone()).into()))
            } else if is_late {
                Some(Err(AdminError::TimedOut { last: cluster.last_failure().to_owned() }))
            } else {
                (!state.is_open()).then_some(Err(AdminError::Closed))
            }
        });
        Ok(found.await?)
    }

    fn now(&self) -> Now {
        self.dispatcher.now()
    }

    fn time_limit(&self) -> Duration {
        self.timeout
    }

    async fn sleep(&self, duration: Duration) {
        let until = self.now().monotonic + duration;
        self.dispatcher.wait_for(|state| (state.has_passed(self.now(), until) || state.has_ended).then_some(())).await;
    }
}
