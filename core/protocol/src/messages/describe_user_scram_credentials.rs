//! DescribeUserScramCredentials (50): lists SCRAM users, without their secrets (KIP-554).

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    DescribeUserScramCredentials request -> DescribeUserScramCredentialsResponse
    pub struct DescribeUserScramCredentialsRequest {
        /// `None` or an empty list asks for all.
        users: Option<Vec<UserName>> [0..],
    }
}

structure! {
    pub struct UserName {
        name: Str [0..],
    }
}

message! {
    DescribeUserScramCredentials response
    pub struct DescribeUserScramCredentialsResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        results: Vec<DescribeUserScramCredentialsResult> [0..],
    }
}

structure! {
    pub struct DescribeUserScramCredentialsResult {
        user: Str [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        credential_infos: Vec<CredentialInfo> [0..],
    }
}

structure! {
    pub struct CredentialInfo {
        /// 1 is SCRAM-SHA-256, 2 SCRAM-SHA-512.
        mechanism: i8 [0..],
        iterations: i32 [0..],
    }
}
