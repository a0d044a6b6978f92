//! DescribeUserScramCredentials and AlterUserScramCredentials: the users that log in with a password (KIP-554).
//!
//! Unlike Kafka 4.4, one request may change both mechanisms of a user. All changes of one user are made, or none.
//!
//! ExportUsers reveals the stored credentials, for ImportSecurity. They allow guessing passwords and posing as the
//! server, so both need a super user.

use std::collections::{BTreeMap, BTreeSet};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, DescribeUserScramCredentialsRequest,
        DescribeUserScramCredentialsResponse, ExportUsersRequest, ExportUsersResponse,
        alter_user_scram_credentials::{AlterUserScramCredentialsResult, ScramCredentialUpsertion},
        describe_user_scram_credentials::{CredentialInfo, DescribeUserScramCredentialsResult},
        export_users::StoredCredential,
    },
    sasl::{
        Secret,
        scram::{Hash, ITERATIONS, Keys},
    },
    wire::Str,
};

use super::{
    Operation, Progress, RequestContext, access, done,
    security_changes::{Continuation, Invalid, Results, confirmed, result_of, submit},
};
use crate::{
    broker::Broker,
    ids::ImageVersion,
    limits::SECURITY_NAME_BYTES_MAX,
    metadata::security::{Change, Credential},
    session::is_user_name,
    time::Now,
};

const NOT_FOUND: Invalid = (ErrorCode::ResourceNotFound, "the user has no such SCRAM credential");
const TWICE: Invalid = (ErrorCode::DuplicateResource, "the credential is named more than once");

pub(super) fn describe(
    broker: &mut Broker,
    _: Now,
    context: &RequestContext,
    request: DescribeUserScramCredentialsRequest,
) -> Progress {
    if let Err(error_code) = access(broker, context).cluster(Operation::Describe) {
        return done(context, &DescribeUserScramCredentialsResponse { error_code, ..Default::default() });
    }
    let users = broker.image().security().users();
    let mut times: BTreeMap<Str, usize> = BTreeMap::new();
    for user in request.users.into_iter().flatten() {
        *times.entry(user.name).or_default() += 1;
    }
    if times.is_empty() {
        times.extend(users.keys().map(|user| (Str::from(&**user), 1)));
    }
    let results = times.into_iter().map(|(user, times)| {
        let found = if times == 1 { users.get(user.as_str()).ok_or(NOT_FOUND) } else { Err(TWICE) };
        let (error_code, error_message) = result_of(&found);
        let credentials = found.into_iter().flat_map(|own| own.iter());
        let infos = credentials
            .map(|(hash, it)| CredentialInfo { mechanism: *hash as i8, iterations: it.iterations.cast_signed() });
        DescribeUserScramCredentialsResult { user, error_code, error_message, credential_infos: infos.collect() }
    });
    done(context, &DescribeUserScramCredentialsResponse { results: results.collect(), ..Default::default() })
}

pub(super) fn alter(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: AlterUserScramCredentialsRequest,
) -> Progress {
    let authorized = access(broker, context).cluster(Operation::Alter);
    require_secure(broker, now, context, (authorized, request), change)
}

pub(super) fn export(broker: &mut Broker, now: Now, context: &RequestContext, request: ExportUsersRequest) -> Progress {
    if broker.config.security.is_none() {
        return done(context, &ExportUsersResponse::default());
    }
    let authorized = access(broker, context).super_user();
    require_secure(broker, now, context, (authorized, request), |broker, _, context, request, ready| {
        let (error_code, error_message) = result_of(&ready);
        let mut response = ExportUsersResponse { error_code, error_message, ..Default::default() };
        let wanted: Option<BTreeSet<&str>> = request.users.as_ref().map(|it| it.iter().map(Str::as_str).collect());
        let is_wanted = |user: &str| ready.is_ok() && wanted.as_ref().is_none_or(|wanted| wanted.contains(user));
        for (user, own) in broker.image().security().users().iter().filter(|(user, _)| is_wanted(user)) {
            response.credentials.extend(own.iter().map(|(hash, it)| StoredCredential {
                user: Str::from(&**user),
                mechanism: *hash as i8,
                iterations: it.iterations.cast_signed(),
                salt: it.salt.clone().into(),
                stored_key: it.keys.stored.expose().to_vec().into(),
                server_key: it.keys.server.expose().to_vec().into(),
            }));
        }
        if ready.is_ok() {
            let count = format!("{} credentials", response.credentials.len());
            broker.security.audit().record_change(context, "ExportUsers", "User:*", &count);
        }
        done(context, &response)
    })
}

/// Calls `next` after a linearizable metadata read, or at once with the reason why credentials may not be sent here.
fn require_secure<R: Send + 'static>(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    (authorized, request): (Result<(), ErrorCode>, R),
    next: Continuation<R>,
) -> Progress {
    match check_secure(broker, context, authorized) {
        Ok(()) => confirmed(broker, now, context, request, next),
        refused => next(broker, now, context, request, refused),
    }
}

/// Whether credentials may be sent on this connection.
pub(super) fn check_secure(
    broker: &Broker,
    context: &RequestContext,
    authorized: Result<(), ErrorCode>,
) -> Result<(), Invalid> {
    authorized.map_err(|code| (code, code.message()))?;
    if broker.config.security.is_none() {
        Err((ErrorCode::SecurityDisabled, "this cluster has no users: give its nodes a cluster_key"))
    } else if !context.client.is_tls {
        Err(unacceptable("connect with TLS: credentials must not cross the network in plaintext"))
    } else {
        Ok(())
    }
}

fn change(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: AlterUserScramCredentialsRequest,
    ready: Result<(), Invalid>,
) -> Progress {
    let deletions = request.deletions.iter().map(|deletion| (&deletion.name, deletion.mechanism, None));
    let upsertions = request.upsertions.iter().map(|upsertion| (&upsertion.name, upsertion.mechanism, Some(upsertion)));
    let mut users: BTreeMap<&Str, Result<BTreeMap<Hash, Option<Credential>>, Invalid>> = BTreeMap::new();
    for (user, mechanism, upsertion) in deletions.chain(upsertions) {
        let result = users.entry(user).or_insert(ready.map(|()| BTreeMap::new()));
        let Ok(own) = result else { continue };
        match parse(broker, user, mechanism, upsertion) {
            Ok((hash, _)) if own.contains_key(&hash) => *result = Err(TWICE),
            Ok((hash, credential)) => drop(own.insert(hash, credential)),
            Err(invalid) => *result = Err(invalid),
        }
    }
    let (mut response, mut changes) = (AlterUserScramCredentialsResponse::default(), Vec::new());
    for (user, result) in users {
        let (error_code, error_message) = result_of(&result);
        response.results.push(AlterUserScramCredentialsResult { user: user.detached(), error_code, error_message });
        let own = result.into_iter().flatten();
        changes.extend(own.map(|(hash, credential)| Change::Credential {
            user: user.as_str().into(),
            hash,
            credential,
        }));
    }
    submit(broker, now, context, changes, response)
}

fn parse(
    broker: &Broker,
    user: &str,
    mechanism: i8,
    upsertion: Option<&ScramCredentialUpsertion>,
) -> Result<(Hash, Option<Credential>), Invalid> {
    let hash = parse_names(user, mechanism)?;
    let Some(ScramCredentialUpsertion { iterations, salt, salted_password, .. }) = upsertion else {
        return broker.image().security().credential(user, hash).map(|_| (hash, None)).ok_or(NOT_FOUND);
    };
    if salted_password.len() != hash.bytes() {
        return Err(unacceptable("a salted password is as long as a hash"));
    }
    Ok((hash, Some(credential(*iterations, salt, Keys::new(hash, &Secret::new(&salted_password[..])))?)))
}

pub(super) fn parse_stored(stored: &StoredCredential) -> Result<Change, Invalid> {
    let hash = parse_names(&stored.user, stored.mechanism)?;
    if [stored.stored_key.len(), stored.server_key.len()] != [hash.bytes(); 2] {
        return Err(unacceptable("a key is as long as a hash"));
    }
    let keys = Keys { stored: Secret::new(&stored.stored_key[..]), server: Secret::new(&stored.server_key[..]) };
    let credential = Some(credential(stored.iterations, &stored.salt, keys)?);
    Ok(Change::Credential { user: stored.user.as_str().into(), hash, credential })
}

fn parse_names(user: &str, mechanism: i8) -> Result<Hash, Invalid> {
    if !is_user_name(user) {
        return Err(unacceptable("a user name has 1 to 1024 bytes, and is not kauri-admin, ANONYMOUS or *"));
    }
    Hash::from_code(mechanism).ok_or((ErrorCode::UnsupportedSaslMechanism, "there is no such SCRAM mechanism"))
}

fn credential(iterations: i32, salt: &[u8], keys: Keys) -> Result<Credential, Invalid> {
    let iterations = u32::try_from(iterations).ok().filter(|count| ITERATIONS.contains(count));
    let iterations = iterations.ok_or(unacceptable("iterations must lie between 4096 and 16384"))?;
    if !(1..=SECURITY_NAME_BYTES_MAX).contains(&salt.len()) {
        return Err(unacceptable("a salt has 1 to 1024 bytes"));
    }
    Ok(Credential { salt: salt.to_vec(), iterations, keys, since: ImageVersion(0) })
}

fn unacceptable(message: &'static str) -> Invalid {
    (ErrorCode::UnacceptableCredential, message)
}

impl Results for AlterUserScramCredentialsResponse {
    fn results(&mut self) -> impl Iterator<Item = (&mut ErrorCode, &mut Option<Str>)> {
        self.results.iter_mut().map(|result| (&mut result.error_code, &mut result.error_message))
    }
}
