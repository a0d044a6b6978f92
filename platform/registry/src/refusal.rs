//! The errors of the API, with Confluent's codes.

use kauri_client::{Error, ErrorKind};
use kauri_schema::Response;
use serde_json::json;

use crate::TOPIC;

/// Messages quote names that a client has chosen.
const MESSAGE_CHARACTERS_MAX: usize = 4000;

pub(crate) type Result<T, E = Refusal> = std::result::Result<T, E>;

/// The first three digits are HTTP's status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    Malformed = 400,
    Unauthorized = 401,
    NoPath = 404,
    Timeout = 408,
    TooLarge = 413,
    Busy = 429,
    Unhealthy = 503,
    Forbidden = 40301,
    NoSubject = 40401,
    NoVersion = 40402,
    NoSchema = 40403,
    SubjectSoftDeleted = 40404,
    SubjectNotSoftDeleted = 40405,
    VersionSoftDeleted = 40406,
    VersionNotSoftDeleted = 40407,
    NoConfig = 40408,
    NoMode = 40409,
    Incompatible = 40901,
    InvalidSchema = 42201,
    InvalidVersion = 42202,
    InvalidLevel = 42203,
    InvalidMode = 42204,
    NotPermitted = 42205,
    Referenced = 42206,
    InvalidSubject = 42208,
    Store = 50001,
    StoreTimeout = 50002,
}

#[derive(Debug)]
pub(crate) struct Refusal {
    pub(crate) code: Code,
    pub(crate) message: String,
}

impl Code {
    pub(crate) fn because(self, message: impl ToString) -> Refusal {
        Refusal { code: self, message: message.to_string().chars().take(MESSAGE_CHARACTERS_MAX).collect() }
    }
}

/// A failure of the instance's own client.
impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        let is_denied = error.kind() == ErrorKind::AccessDenied;
        let advice = if is_denied {
            "; the registry's own login must create, read, write and describe it, also its configs"
        } else {
            ""
        };
        Code::Store.because(format!("the topic {TOPIC} cannot be used: {error}{advice}"))
    }
}

pub(crate) fn to_response(result: Result<String>) -> Response {
    match result {
        Ok(body) => Response { status: 200, body: body.into() },
        Err(Refusal { code, message }) => {
            let code = code as u16;
            let status = if code < 1000 { code } else { code / 100 };
            Response { status, body: json!({"error_code": code, "message": message}).to_string().into() }
        }
    }
}
