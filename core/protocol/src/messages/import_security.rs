//! ImportSecurity (21009, Kauri's own): makes the copies of another cluster's ACLs, quotas and users follow it.
//!
//! It never changes an entry that was created, changed or removed in this cluster. There is no version 0, in which an
//! [`AclCreation`] would lack its pattern type.

use super::{alter_client_quotas::QuotaAlteration, create_acls::AclCreation, export_users::StoredCredential};
use crate::error::ErrorCode;
use crate::wire::Str;

/// The entry is malformed, or the login may not import it.
pub const REFUSED: i8 = 1;
/// The source has removed the entry. It stays, because it was created or changed here.
pub const KEPT: i8 = 2;
/// The entry is not imported, because it was removed here.
pub const REMOVED_HERE: i8 = 3;
/// The source has removed the entry, and this request removes its copy.
pub const REMOVED: i8 = 4;

message! {
    ImportSecurity request -> ImportSecurityResponse
    pub struct ImportSecurityRequest {
        /// The lists are all that this cluster has. If it is empty, as in a restore, entries are only added.
        source_cluster_id: Str [0..],
        /// `None` if the source has no authorizer. The copies then stay.
        acls: Option<Vec<AclCreation>> [0..],
        /// They need AlterConfigs on the cluster.
        quotas: Vec<QuotaAlteration> [0..],
        /// Also those whose credentials the source does not reveal.
        users: Vec<Str> [0..],
        /// They need a super user, and TLS.
        credentials: Vec<StoredCredential> [0..],
        validate_only: bool [0..],
    }
}

message! {
    ImportSecurity response
    pub struct ImportSecurityResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        /// At most 1,000, those of the lowest kinds first.
        notes: Vec<SecurityNote> [0..],
    }
}

structure! {
    pub struct SecurityNote {
        /// A constant of this module.
        kind: i8 [0..],
        /// A sentence that names the entry.
        message: Str [0..],
    }
}
