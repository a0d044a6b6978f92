//! The retry loop that all operations share.
//!
//! Invariant: a call has one attempt in flight at most, and ends at its deadline at the latest.

use std::time::Duration;

use futures_channel::oneshot;
use kauri_protocol::{
    api::ApiKey,
    error::ErrorCode,
    messages::{Request, RequestMessage, Response},
    wire::Str,
};

use super::{
    Admin, AdminError,
    dispatcher::{Attempt, Dispatcher, RETRY_PAUSE, Route},
};
use crate::{
    Result,
    cluster::{CallError, CallId, throttle},
    io::Monotonic,
};

/// Why a response does not end its call successfully.
pub(super) enum Failure {
    Retriable(ErrorCode),
    /// The response lacks an item of the request. The request is repeated.
    Incomplete,
    Final(AdminError),
}

/// The state of a call between its attempts.
pub(super) struct Call {
    route: Route,
    redirect: Option<i32>,
    deadline: Monotonic,
    not_before: Monotonic,
    last_failure: String,
    /// An earlier attempt may have taken effect.
    is_uncertain: bool,
}

impl Admin {
    /// Sends `request` until `read` accepts a response or finds a final error in it.
    pub(super) async fn call<R, T>(
        &self,
        route: Route,
        request: R,
        mut read: impl FnMut(R::Response) -> Result<T, Failure>,
    ) -> Result<T>
    where
        R: RequestMessage<Response: TryFrom<Response, Error = ApiKey>> + Clone + Into<Request>,
    {
        self.call_with(route, request, |response, _, _| read(response)).await
    }

    /// As [`Admin::call`], but `read` may change the request and the target of the next attempt.
    pub(super) async fn call_with<R, T>(
        &self,
        route: Route,
        mut request: R,
        mut read: impl FnMut(R::Response, &mut R, &mut Call) -> Result<T, Failure>,
    ) -> Result<T>
    where
        R: RequestMessage<Response: TryFrom<Response, Error = ApiKey>> + Clone + Into<Request>,
    {
        let route = self.pinned_node.filter(|_| matches!(route, Route::Any)).map_or(route, Route::Node);
        let mut call = Call::new(route, self.dispatcher.now().monotonic, self.timeout);
        loop {
            let (id, response) = call.send(self, request.clone().into()).await?;
            let response = response.try_into().expect("a response is decoded as its request's API");
            match read(response, &mut request, &mut call) {
                Ok(value) => return Ok(value),
                Err(failure) => call.retry(self, id, failure)?,
            }
        }
    }

    /// Gives the dispatcher work, unless the client is closed.
    pub(super) fn dispatch<T>(&self, action: impl FnOnce(&mut Dispatcher) -> T) -> Result<T, AdminError> {
        self.dispatcher.with(|state| {
            state.wake_driver();
            state.is_open().then(|| action(&mut state.machine)).ok_or(AdminError::Closed)
        })
    }
}

impl Call {
    pub(super) fn new(route: Route, now: Monotonic, timeout: Duration) -> Self {
        let last_failure = "no broker answered".to_owned();
        Self { route, redirect: None, deadline: now + timeout, not_before: now, last_failure, is_uncertain: false }
    }

    /// Sends the next attempt to `node`. Later attempts use the normal route again, in case that node is down.
    pub(super) fn redirect(&mut self, node: i32) {
        self.redirect = Some(node);
    }

    /// Fails with a hint if `error` equals `duplicate_error` and an earlier attempt may have succeeded.
    pub(super) fn check_repeat(
        &self,
        error: ErrorCode,
        duplicate_error: ErrorCode,
        effect: &str,
    ) -> Result<(), Failure> {
        if self.is_uncertain && error == duplicate_error {
            let message = Some(format!("an earlier attempt of this call may have {effect}").into());
            return Err(Failure::Final(AdminError::Refused { error, message }));
        }
        Ok(())
    }

    /// Sends the request once. The outcome is an error if another attempt may get a response.
    pub(super) async fn attempt(
        &mut self,
        admin: &Admin,
        request: Request,
        fails_fast: bool,
    ) -> Result<(CallId, Result<Response, CallError>), AdminError> {
        let (reply, outcome) = oneshot::channel();
        let attempt = Attempt {
            route: self.redirect.take().map_or_else(|| self.route.clone(), Route::Node),
            request,
            not_before: self.not_before,
            deadline: self.deadline,
            fails_fast,
            last_failure: self.last_failure.clone(),
            reply,
        };
        admin.dispatch(|dispatcher| dispatcher.submit(attempt))?;
        match outcome.await.unwrap_or(Err(AdminError::Closed))? {
            (_, Err(CallError::Send(error))) => Err(error.into()),
            outcome => Ok(outcome),
        }
    }

    /// Repeats the request until a broker responds.
    async fn send(&mut self, admin: &Admin, request: Request) -> Result<(CallId, Response), AdminError> {
        loop {
            let (id, outcome) = self.attempt(admin, request.clone(), admin.fails_fast).await?;
            let pause = outcome.as_ref().map_or(Duration::ZERO, throttle).max(RETRY_PAUSE);
            self.not_before = admin.dispatcher.now().monotonic + pause;
            match outcome {
                Ok(response) => return Ok((id, response)),
                Err(error) => {
                    self.is_uncertain |= !matches!(error, CallError::Unreachable(_));
                    self.last_failure = error.to_string();
                    admin.dispatch(|dispatcher| dispatcher.avoid_broker_of(id))?;
                }
            }
        }
    }

    /// Prepares the next attempt, or returns the final error.
    fn retry(&mut self, admin: &Admin, id: CallId, failure: Failure) -> Result<(), AdminError> {
        self.is_uncertain |= matches!(failure, Failure::Retriable(ErrorCode::RequestTimedOut));
        self.last_failure = match failure {
            Failure::Retriable(error) => error.to_string(),
            Failure::Incomplete => "the broker's response is incomplete".to_owned(),
            Failure::Final(error) => return Err(error),
        };
        admin.dispatch(|dispatcher| dispatcher.avoid_broker_of(id))
    }
}

/// The default rule: retry Kafka's retriable errors, but report a missing topic at once.
pub(super) fn check(error: ErrorCode, message: Option<&Str>) -> Result<(), Failure> {
    if error.is_retriable() && error != ErrorCode::UnknownTopicOrPartition {
        return Err(Failure::Retriable(error));
    }
    to_result(error, message).map_err(Failure::Final)
}

/// Treats every error as final.
pub(super) fn to_result(error: ErrorCode, message: Option<&Str>) -> Result<(), AdminError> {
    let message = message.filter(|message| !message.is_empty());
    if error.is_ok() { Ok(()) } else { Err(AdminError::Refused { error, message: message.map(Str::detached) }) }
}

/// The result of a request with one item.
pub(super) fn only<T>(results: Vec<T>) -> Result<T, Failure> {
    results.into_iter().next().ok_or(Failure::Incomplete)
}
