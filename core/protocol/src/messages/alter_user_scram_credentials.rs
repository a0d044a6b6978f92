//! AlterUserScramCredentials (51): creates, changes and deletes users (KIP-554).

use bytes::Bytes;

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    AlterUserScramCredentials request -> AlterUserScramCredentialsResponse
    pub struct AlterUserScramCredentialsRequest {
        deletions: Vec<ScramCredentialDeletion> [0..],
        upsertions: Vec<ScramCredentialUpsertion> [0..],
    }
}

structure! {
    pub struct ScramCredentialDeletion {
        name: Str [0..],
        /// A [`crate::sasl::scram::Hash`].
        mechanism: i8 [0..],
    }
}

structure! {
    pub struct ScramCredentialUpsertion {
        name: Str [0..],
        mechanism: i8 [0..],
        iterations: i32 [0..],
        salt: Bytes [0..],
        /// This value is sufficient to authenticate, so never write it to a log.
        salted_password: Bytes [0..],
    }
}

message! {
    AlterUserScramCredentials response
    pub struct AlterUserScramCredentialsResponse {
        throttle_time_ms: i32 [0..],
        /// One result per user.
        results: Vec<AlterUserScramCredentialsResult> [0..],
    }
}

structure! {
    pub struct AlterUserScramCredentialsResult {
        user: Str [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
    }
}
