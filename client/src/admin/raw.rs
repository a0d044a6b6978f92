//! Requests of Kafka's protocol as they are, and the client's clock, for tools that need more than the operations.
//!
//! Invariant: nothing here reads a response. The caller decides what its error codes mean.

use std::{collections::BTreeSet, time::Duration};

use kauri_protocol::{
    api::ApiKey,
    error::ErrorCode,
    messages::{Request, RequestMessage, Response},
    wire::Str,
};

use super::{
    Admin, AdminError,
    call::{Call, Failure},
    dispatcher::Route,
};
use crate::{Result, connection::SendError, io::Now, metadata::Metadata};

impl Admin {
    /// Sends a request to any broker, or to the coordinator of `group`. It must be safe to repeat: it is sent again
    /// until `read` returns a value or an error code that is not retriable.
    pub async fn request<R, T>(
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

    /// Sends a request to one broker, once. Fails as soon as an attempt to connect fails, or the connection breaks.
    pub async fn request_once<R>(&self, node: i32, request: R) -> Result<R::Response>
    where
        R: RequestMessage<Response: TryFrom<Response, Error = ApiKey>> + Into<Request>,
    {
        let mut call = Call::new(Route::Node(node), self.now().monotonic, self.timeout);
        let (_, outcome) = call.attempt(self, request.into(), true).await?;
        let response = outcome.map_err(|error| AdminError::TimedOut { last: format!("node {node}: {error}") })?;
        Ok(response.try_into().expect("a response is decoded as its request's API"))
    }

    /// Refreshes the metadata of these topics, and tracks them from now on. Brokers are asked in turn, and a
    /// partition's leader epoch never goes back.
    pub async fn refresh_metadata(&self, topics: &BTreeSet<Str>) -> Result<Metadata> {
        let deadline = self.now().monotonic + self.timeout;
        let generation = self.dispatch(|dispatcher| dispatcher.refresh(topics))?;
        let found = self.dispatcher.wait_for(|state| {
            let is_late = state.has_passed(self.dispatcher.now(), deadline);
            let cluster = state.machine.cluster();
            let has_topics = || topics.iter().all(|topic| cluster.metadata().topics.contains_key(topic));
            if cluster.metadata_generation() > generation && has_topics() {
                Some(Ok(cluster.metadata().clone()))
            } else if let Some(error) = cluster.rejection() {
                Some(Err(SendError::from(error.clone()).into()))
            } else if is_late {
                Some(Err(AdminError::TimedOut { last: cluster.last_failure().to_owned() }))
            } else {
                (!state.is_open()).then_some(Err(AdminError::Closed))
            }
        });
        Ok(found.await?)
    }

    /// The time of the client's [`Host`](crate::driver::Host), which is virtual in a simulation.
    pub fn now(&self) -> Now {
        self.dispatcher.now()
    }

    /// The timeout of each operation.
    pub fn time_limit(&self) -> Duration {
        self.timeout
    }

    /// Waits by the host's clock. Ends early if the client has closed.
    pub async fn sleep(&self, duration: Duration) {
        let until = self.now().monotonic + duration;
        self.dispatcher.wait_for(|state| (state.has_passed(self.now(), until) || state.has_ended).then_some(())).await;
    }
}
