//! Which ACL a change needs. The cluster decides it with the caller's login, and writes it into its audit log.
//!
//! A subject has the ACLs of its topic: `orders-key` and `orders-value` those of `orders`, and any other subject those
//! of a topic with its own name. Whoever may write to [`TOPIC`] may change everything.
//!
//! Invariant: the registry writes a caller's change with its own login only after the cluster has allowed it.

use kauri_client::{Client, ErrorCode, ErrorKind, sans_io::RawAdmin};
use kauri_protocol::{
    acl::Operation,
    messages::{AuthorizeSchemaChangeRequest, AuthorizeSchemaChangeResponse},
};

use crate::{
    TOPIC,
    refusal::{Code, Refusal, Result},
    state::{Change, GLOBAL},
};

#[derive(Clone, Copy)]
pub(crate) struct Right<'a> {
    operation: Operation,
    topic: &'a str,
}

/// Whose login writes the record of a change.
#[derive(Clone, Copy)]
pub(crate) enum Writer<'a> {
    Caller(&'a Client),
    Registry,
}

pub(crate) struct Permit<'a> {
    pub(crate) writer: Writer<'a>,
    /// `None` without logins, and if the cluster does not tell.
    pub(crate) user: Option<String>,
}

impl<'a> Right<'a> {
    pub(crate) const EVERYTHING: Self = Self { operation: Operation::Write, topic: TOPIC };

    /// `chooses_id`: see [`Request::chooses_id`](crate::api::Request::chooses_id).
    pub(crate) fn for_change(change: &'a Change, chooses_id: bool) -> Self {
        let on_subject = |operation, subject: &'a str| {
            let topic = subject.strip_suffix("-key").or(subject.strip_suffix("-value")).unwrap_or(subject);
            Self { operation, topic }
        };
        match change {
            Change::Register { .. } if chooses_id => Self::EVERYTHING,
            Change::Register { subject, .. } => on_subject(Operation::Write, subject),
            Change::Delete { subject, .. } => on_subject(Operation::Delete, subject),
            Change::Configure { subject, .. } if &**subject == GLOBAL => Self::EVERYTHING,
            Change::Configure { subject, .. } => on_subject(Operation::AlterConfigs, subject),
        }
    }

    /// `caller` is `None` on a cluster without logins.
    pub(crate) async fn check<'c>(self, caller: Option<&'c Client>, change: &Change) -> Result<Permit<'c>> {
        let Some(caller) = caller else { return Ok(Permit { writer: Writer::Registry, user: None }) };
        let request = AuthorizeSchemaChangeRequest {
            registry_topic: TOPIC.into(),
            operation: self.operation as i8,
            topic: self.topic.into(),
            description: change.to_string().into(),
        };
        let read = |it: AuthorizeSchemaChangeResponse| {
            if it.error_code == ErrorCode::None { Ok(it) } else { Err(it.error_code) }
        };
        match caller.admin().request(None, request, read).await {
            Ok(response) => {
                // A registry that was set up for 0.1.0 may not write itself.
                let writer = if response.may_write_registry_topic { Writer::Caller(caller) } else { Writer::Registry };
                Ok(Permit { writer, user: Some(response.user.to_string()) })
            }
            // Apache Kafka and Kauri 0.1.0 can only judge the write itself.
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                Ok(Permit { writer: Writer::Caller(caller), user: None })
            }
            Err(error) if error.kind() == ErrorKind::AccessDenied => Err(self.refusal()),
            Err(error) => Err(Code::Store.because(format!("the caller's rights cannot be checked: {error}"))),
        }
    }

    pub(crate) fn refusal(self) -> Refusal {
        let Self { operation, topic } = self;
        let flag =
            if operation == Operation::AlterConfigs { "alter-configs" } else { &operation.name().to_lowercase() };
        Code::Forbidden.because(format!(
            "this change needs {} on the topic {topic}: `kauri acl allow USER --operation {flag} --topic {topic}`",
            operation.name()
        ))
    }
}
