//! ImportSecurity: checks the ACLs, quotas and users of a source, and proposes what differs.
//!
//! Invariant: an entry that is refused holds back no other, and the response names it.

use std::collections::BTreeMap;

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        ImportSecurityRequest, ImportSecurityResponse,
        import_security::{REFUSED, SecurityNote},
    },
    wire::Str,
};

use super::{
    Operation, Progress, RequestContext, access, acls, done, quotas,
    security_changes::{Invalid, Results, confirmed, result_of, submit_as},
    users,
};
use crate::{
    broker::Broker,
    limits::NODE_TEXT_BYTES_MAX,
    metadata::{
        MetadataCommand,
        security::{Change, EntryKey, ImportPlan, SourceEntries},
    },
    session::is_user_name,
    time::Now,
};

const NOTES_MAX: usize = 1000;

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: ImportSecurityRequest,
) -> Progress {
    let refusal = match access(broker, context).cluster(Operation::Alter) {
        Err(code) => (code, code.message()),
        Ok(()) if request.source_cluster_id.len() > NODE_TEXT_BYTES_MAX => {
            (ErrorCode::InvalidRequest, "the cluster id is too long")
        }
        Ok(()) => return confirmed(broker, now, context, request, import),
    };
    import(broker, now, context, request, Err(refusal))
}

fn import(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: ImportSecurityRequest,
    ready: Result<(), Invalid>,
) -> Progress {
    let ImportPlan { changes, mut notes } = ready.map(|()| plan(broker, context, &request)).unwrap_or_default();
    notes.sort_by_key(|(kind, _)| *kind);
    let notes = notes.into_iter().take(NOTES_MAX).map(|(kind, text)| SecurityNote { kind, message: text.into() });
    let (error_code, error_message) = result_of(&ready);
    let response = ImportSecurityResponse { error_code, error_message, notes: notes.collect(), ..Default::default() };
    if request.validate_only {
        return done(context, &response);
    }
    submit_as(broker, now, context, (MetadataCommand::ImportSecurity, changes), response)
}

fn plan(broker: &Broker, context: &RequestContext, request: &ImportSecurityRequest) -> ImportPlan {
    let (mut entries, mut refusals) = (SourceEntries::new(), Vec::new());
    let mut refuse = |entry: std::fmt::Arguments<'_>, (_, reason): Invalid| {
        if refusals.len() < NOTES_MAX {
            refusals.push((REFUSED, format!("the destination refused {entry}: {reason}")));
        }
    };
    let has_security = broker.config.security.is_some();
    let secured = has_security.then_some(()).ok_or((ErrorCode::SecurityDisabled, "give its nodes a cluster_key"));
    for acl in request.acls.iter().flatten() {
        match secured.and_then(|()| acls::parse(acl)).map(Change::AddAcl) {
            Ok(change) => drop(entries.insert(change.key(), vec![change])),
            Err(invalid) => refuse(format_args!("an ACL of {} on {}", acl.principal, acl.resource_name), invalid),
        }
    }
    let may_limit = access(broker, context).cluster(Operation::AlterConfigs);
    let may_limit = may_limit.map_err(|code| (code, "the login needs AlterConfigs on the cluster"));
    for quota in &request.quotas {
        let name = quota.entity.iter().find_map(|it| it.entity_name.as_deref()).unwrap_or("<default>");
        match may_limit.and_then(|()| quotas::parse(quota)) {
            Ok(changes) => entries.extend(changes.into_iter().map(|change| (change.key(), vec![change]))),
            Err(invalid) => refuse(format_args!("a quota of {name}"), invalid),
        }
    }
    let mut sent: BTreeMap<&str, BTreeMap<_, _>> =
        request.users.iter().map(|it| (it.as_str(), BTreeMap::new())).collect();
    for stored in &request.credentials {
        sent.entry(stored.user.as_str()).or_default().insert(stored.mechanism, stored);
    }
    let authorized = if request.credentials.is_empty() { Ok(()) } else { access(broker, context).super_user() };
    let (secure, state) = (users::check_secure(broker, context, authorized), broker.image().security());
    for (user, stored) in sent {
        let changes: Result<Vec<_>, _> =
            stored.into_values().map(|it| secure.and_then(|()| users::parse_stored(it))).collect();
        if let (Err(invalid), false) = (&changes, state.is_local(&EntryKey::User(user.into()))) {
            refuse(format_args!("user {user}"), *invalid);
        }
        if has_security && is_user_name(user) {
            entries.insert(EntryKey::User(user.into()), changes.unwrap_or_default());
        }
    }
    let mut plan = state.plan_import(&request.source_cluster_id, &entries, |key| match key {
        EntryKey::User(_) => has_security,
        EntryKey::Acl(_) => has_security && request.acls.is_some(),
        EntryKey::Quota { .. } => may_limit.is_ok(),
    });
    plan.notes.extend(refusals);
    plan
}

impl Results for ImportSecurityResponse {
    fn results(&mut self) -> impl Iterator<Item = (&mut ErrorCode, &mut Option<Str>)> {
        std::iter::once((&mut self.error_code, &mut self.error_message))
    }
}
