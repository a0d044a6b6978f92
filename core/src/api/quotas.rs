//! DescribeClientQuotas and AlterClientQuotas (KIP-546), and which requests wait for a quota.
//!
//! Invariant: no Produce or Fetch starts while its client is over that quota, on whichever connection. Requests that create or
//! delete partitions are refused over the mutation quota, or wait in old versions. Other requests wait only behind one of these.

use kauri_protocol::{
    api::ApiKey,
    error::ErrorCode,
    messages::{
        AlterClientQuotasRequest, AlterClientQuotasResponse, DescribeClientQuotasRequest, DescribeClientQuotasResponse,
        alter_client_quotas::{QuotaAlteration, QuotaAlterationResult},
        describe_client_quotas::{QuotaComponent, QuotaEntity, QuotaEntry, QuotaValue},
    },
    wire::Str,
};

use super::{
    Operation, Progress, RequestContext, access, done,
    security_changes::{Invalid, Results, result_of, submit},
};
use crate::{
    broker::{Broker, controller_client::ControllerError},
    limits::SECURITY_NAME_BYTES_MAX,
    metadata::security::{Change, Entity, Name, Quota, QuotaKey},
    time::{Monotonic, Now},
};

const USER: &str = "user";
const CLIENT: &str = "client-id";
/// Kafka has quotas for the connections of an address too. Tools ask for them.
const ADDRESS: &str = "ip";

/// Until when a request must not start.
pub(crate) fn throttled_until(broker: &Broker, now: Now, context: &RequestContext) -> Option<Monotonic> {
    let key = match context.api {
        ApiKey::Produce => QuotaKey::ProducerBytes,
        ApiKey::Fetch => QuotaKey::ConsumerBytes,
        ApiKey::CreateTopics | ApiKey::DeleteTopics | ApiKey::CreatePartitions if !knows_refusal(context) => {
            QuotaKey::Mutations
        }
        _ => return None,
    };
    broker.in_debt_until(now.monotonic, &context.client, key)
}

/// Counts partitions that are about to be created or deleted, and sets the response's throttle time (KIP-599).
pub(super) fn charge_mutations(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    partitions: usize,
    throttle_time_ms: &mut i32,
) -> Result<(), ControllerError> {
    let is_refused =
        knows_refusal(context) && broker.in_debt_until(now.monotonic, &context.client, QuotaKey::Mutations).is_some();
    *throttle_time_ms =
        broker.charge(now.monotonic, &context.client, QuotaKey::Mutations, if is_refused { 0 } else { partitions });
    if is_refused { Err(ErrorCode::ThrottlingQuotaExceeded.into()) } else { Ok(()) }
}

/// Older versions do not know THROTTLING_QUOTA_EXCEEDED, and wait instead.
fn knows_refusal(context: &RequestContext) -> bool {
    !matches!(
        (context.api, context.version),
        (ApiKey::CreateTopics, ..6) | (ApiKey::DeleteTopics, ..5) | (ApiKey::CreatePartitions, ..3)
    )
}

pub(super) fn describe(
    broker: &mut Broker,
    _: Now,
    context: &RequestContext,
    request: DescribeClientQuotasRequest,
) -> Progress {
    let authorized = access(broker, context).cluster(Operation::DescribeConfigs).map_err(|code| (code, code.message()));
    let checked = authorized.and_then(|()| check(&request.components));
    let (error_code, error_message) = result_of(&checked);
    let entries = checked.ok().map(|()| {
        let wanted = broker.image().security().quotas().iter().filter(|(entity, _)| matches(&request, entity));
        let entries = wanted.map(|(entity, own)| {
            let values = own
                .iter()
                .map(|(key, quota)| QuotaValue { key: Str::from_static(key.name()), value: quota.per_second() });
            QuotaEntry { entity: on_wire(entity), values: values.collect() }
        });
        entries.collect()
    });
    done(context, &DescribeClientQuotasResponse { error_code, error_message, entries, ..Default::default() })
}

fn check(components: &[QuotaComponent]) -> Result<(), Invalid> {
    let times = |kind| components.iter().filter(|component| component.entity_type == kind).count();
    let times = [USER, CLIENT, ADDRESS].map(times);
    let is_valid = times.iter().sum::<usize>() == components.len()
        && times.iter().all(|times| *times <= 1)
        && components.iter().all(|it| matches!((it.match_type, &it.match_), (0, Some(_)) | (1 | 2, None)));
    is_valid
        .then_some(())
        .ok_or((ErrorCode::InvalidRequest, "a filter names each of user, client-id and ip at most once"))
}

fn matches(request: &DescribeClientQuotasRequest, entity: &Entity) -> bool {
    [(USER, &entity.user), (CLIENT, &entity.client), (ADDRESS, &Name::Any)].into_iter().all(|(kind, name)| {
        let Some(component) = request.components.iter().find(|component| component.entity_type == kind) else {
            return !request.strict || *name == Name::Any;
        };
        match (component.match_type, name) {
            (0, Name::Exact(name)) => component.match_.as_deref() == Some(name),
            (1 | 2, Name::Default) | (2, Name::Exact(_)) => true,
            _ => false,
        }
    })
}

fn on_wire(entity: &Entity) -> Vec<QuotaEntity> {
    let parts = [(USER, &entity.user), (CLIENT, &entity.client)].into_iter().filter(|(_, name)| **name != Name::Any);
    let parts = parts.map(|(kind, name)| QuotaEntity {
        entity_type: Str::from_static(kind),
        entity_name: if let Name::Exact(name) = name { Some(Str::from(&**name)) } else { None },
    });
    parts.collect()
}

pub(super) fn alter(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: AlterClientQuotasRequest,
) -> Progress {
    let authorized = access(broker, context).cluster(Operation::AlterConfigs).map_err(|code| (code, code.message()));
    let (mut response, mut changes) = (AlterClientQuotasResponse::default(), Vec::new());
    for entry in request.entries {
        let parsed = authorized.and_then(|()| parse(&entry));
        let (error_code, error_message) = result_of(&parsed);
        response.entries.push(QuotaAlterationResult { error_code, error_message, entity: entry.entity });
        changes.extend(parsed.into_iter().flatten());
    }
    if request.validate_only { done(context, &response) } else { submit(broker, now, context, changes, response) }
}

fn parse(entry: &QuotaAlteration) -> Result<Vec<Change>, Invalid> {
    let invalid = |message| (ErrorCode::InvalidRequest, message);
    let name = |kind| match entry
        .entity
        .iter()
        .find(|part| part.entity_type == kind)
        .map(|part| part.entity_name.as_deref())
    {
        None => Ok(Name::Any),
        Some(None) => Ok(Name::Default),
        Some(Some(name)) if name.len() <= SECURITY_NAME_BYTES_MAX => Ok(Name::Exact(name.into())),
        Some(Some(_)) => Err(invalid("a name has at most 1024 bytes")),
    };
    let entity = Entity { user: name(USER)?, client: name(CLIENT)? };
    if entry.entity.is_empty() || on_wire(&entity).len() != entry.entity.len() {
        return Err(invalid(
            "a quota is for a user, a client-id, or both; max_connections_per_address limits addresses",
        ));
    }
    let mut keys = Vec::new();
    let changes = entry.ops.iter().map(|operation| {
        let key = QuotaKey::ALL.into_iter().find(|key| operation.key == key.name() && !keys.contains(key));
        let key = key.ok_or(invalid("name each of producer_byte_rate, consumer_byte_rate and controller_mutation_rate at most once; Kauri has no other quota"))?;
        keys.push(key);
        let quota = (!operation.remove).then(|| Quota::new(operation.value).ok_or(invalid("a quota is a number above 0")));
        Ok(Change::Quota { entity: entity.clone(), key, quota: quota.transpose()? })
    });
    changes.collect()
}

impl Results for AlterClientQuotasResponse {
    fn results(&mut self) -> impl Iterator<Item = (&mut ErrorCode, &mut Option<Str>)> {
        self.entries.iter_mut().map(|result| (&mut result.error_code, &mut result.error_message))
    }
}
