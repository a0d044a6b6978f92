//! DescribeClientQuotas and AlterClientQuotas (KIP-546), and which requests wait for a quota.
//!
//! Invariant: no Produce or Fetch starts while its client is over its byte rate quota, on any connection, unless the
//! request is already buffered and other requests need its memory. Over the mutation quota, requests that create or
//! delete partitions are refused (old versions are delayed). An address's connection rate quota delays the first
//! request of a connection. `request_percentage` can delay any request, by at most [`DELAY_MAX`].

use std::time::Duration;

use kauri_protocol::{
    api::{ApiKey, CarriesRecords},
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
    broker::Broker,
    limits::SECURITY_NAME_BYTES_MAX,
    metadata::security::{Change, Entity, Name, Quota, QuotaKey},
    session::Client,
    time::{Monotonic, Now},
    waits::ControllerError,
};

const USER: &str = "user";
const CLIENT: &str = "client-id";
const ADDRESS: &str = "ip";
/// The longest delay for `request_percentage`, as in Kafka. The delay must be short, because it also applies to
/// heartbeats and to the request that would lift the quota.
const DELAY_MAX: Duration = Duration::from_secs(1);

/// The time until which quotas delay the start of a request, if they do.
pub(crate) fn throttled_until(broker: &Broker, now: Now, context: &RequestContext) -> Option<Monotonic> {
    let debt = |key| in_debt_until(broker, now, context, key);
    let of_address = if context.id.sequence == 0 { debt(QuotaKey::Connections) } else { None };
    let of_time = debt(QuotaKey::RequestTime).map(|until| until.min(context.started + DELAY_MAX));
    let of_any = of_address.max(of_time.filter(|until| *until > now.monotonic));
    of_any.max(match context.api {
        ApiKey::CreateTopics | ApiKey::DeleteTopics | ApiKey::CreatePartitions if !supports_quota_error(context) => {
            debt(QuotaKey::Mutations)
        }
        api => over_byte_rate_until(broker, now, &context.client, api),
    })
}

/// Charges a started request and its estimated work to the client's quotas.
pub(super) fn charge_request(broker: &mut Broker, now: Now, context: &RequestContext, work: Duration) {
    if context.id.sequence == 0 {
        charge(broker, now, context, QuotaKey::Connections, 1);
    }
    // Do not charge a request that has already waited `DELAY_MAX`, or the debt could grow without bound.
    if in_debt_until(broker, now, context, QuotaKey::RequestTime).is_none() {
        charge(broker, now, context, QuotaKey::RequestTime, work.as_nanos() as usize);
    }
}

/// The time until which a byte rate quota delays reading and starting a request, if it does.
pub(crate) fn over_byte_rate_until(broker: &Broker, now: Now, client: &Client, api: ApiKey) -> Option<Monotonic> {
    let key = match api.api().records {
        CarriesRecords::InRequest => QuotaKey::ProducerBytes,
        CarriesRecords::InResponse => QuotaKey::ConsumerBytes,
        CarriesRecords::No => return None,
    };
    broker.security.in_debt_until(&broker.cluster, now.monotonic, client, key)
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
        supports_quota_error(context) && in_debt_until(broker, now, context, QuotaKey::Mutations).is_some();
    *throttle_time_ms = charge(broker, now, context, QuotaKey::Mutations, if is_refused { 0 } else { partitions });
    if is_refused { Err(ErrorCode::ThrottlingQuotaExceeded.into()) } else { Ok(()) }
}

/// Whether the version supports THROTTLING_QUOTA_EXCEEDED. Older requests are delayed instead.
fn supports_quota_error(context: &RequestContext) -> bool {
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
            QuotaEntry { entity: to_wire(entity), values: values.collect() }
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

fn parts(entity: &Entity) -> [(&'static str, &Name); 3] {
    [(USER, &entity.user), (CLIENT, &entity.client), (ADDRESS, &entity.address)]
}

fn matches(request: &DescribeClientQuotasRequest, entity: &Entity) -> bool {
    parts(entity).into_iter().all(|(kind, name)| {
        let Some(component) = request.components.iter().find(|component| component.entity_type == kind) else {
            return !request.strict || *name == Name::Any;
        };
        match (component.match_type, name) {
            (0, _) if kind == ADDRESS => {
                component.match_.as_deref().and_then(|text| text.parse().ok()).map(Name::of_address).as_ref()
                    == Some(name)
            }
            (0, Name::Exact(name)) => component.match_.as_deref() == Some(name),
            (1 | 2, Name::Default) | (2, Name::Exact(_)) => true,
            _ => false,
        }
    })
}

fn to_wire(entity: &Entity) -> Vec<QuotaEntity> {
    let parts = parts(entity).into_iter().filter(|(_, name)| **name != Name::Any);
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

pub(super) fn parse(entry: &QuotaAlteration) -> Result<Vec<Change>, Invalid> {
    const KEYS: &str = "name each quota at most once: connection_creation_rate for an ip, and otherwise \
                        producer_byte_rate, consumer_byte_rate, request_percentage or controller_mutation_rate";
    let invalid = |message| (ErrorCode::InvalidRequest, message);
    let name = |kind| match entry
        .entity
        .iter()
        .find(|part| part.entity_type == kind)
        .map(|part| part.entity_name.as_deref())
    {
        None => Ok(Name::Any),
        Some(None) => Ok(Name::Default),
        Some(Some(name)) if kind == ADDRESS => {
            name.parse().map(Name::of_address).map_err(|_| invalid("an ip is an address, not a host name"))
        }
        Some(Some(name)) if name.len() <= SECURITY_NAME_BYTES_MAX => Ok(Name::Exact(name.into())),
        Some(Some(_)) => Err(invalid("a name has at most 1024 bytes")),
    };
    let entity = Entity { user: name(USER)?, client: name(CLIENT)?, address: name(ADDRESS)? };
    let (is_address, parts) = (entity.address != Name::Any, entry.entity.len());
    if parts == 0 || to_wire(&entity).len() != parts || is_address && parts > 1 {
        return Err(invalid("a quota is for a user, a client-id, both, or an ip"));
    }
    let mut keys = Vec::new();
    // As in Kafka, removing a quota that does not exist succeeds.
    let is_known = |name: &str| QuotaKey::ALL.iter().any(|key| key.name() == name);
    let changes = entry.ops.iter().filter(|operation| !operation.remove || is_known(&operation.key)).map(|operation| {
        let key = QuotaKey::ALL.into_iter().find(|key| operation.key == key.name() && !keys.contains(key));
        let key = key.filter(|key| (*key == QuotaKey::Connections) == is_address).ok_or(invalid(KEYS))?;
        keys.push(key);
        let quota =
            (!operation.remove).then(|| Quota::new(operation.value).ok_or(invalid("a quota is a number above 0")));
        Ok(Change::Quota { entity: entity.clone(), key, quota: quota.transpose()? })
    });
    changes.collect()
}

impl Results for AlterClientQuotasResponse {
    fn results(&mut self) -> impl Iterator<Item = (&mut ErrorCode, &mut Option<Str>)> {
        self.entries.iter_mut().map(|result| (&mut result.error_code, &mut result.error_message))
    }
}

/// Charges the request's client. Returns `throttle_time_ms` for the response.
pub(super) fn charge(broker: &mut Broker, now: Now, context: &RequestContext, key: QuotaKey, amount: usize) -> i32 {
    broker.security.charge(&broker.cluster, now.monotonic, &context.client, key, amount)
}

fn in_debt_until(broker: &Broker, now: Now, context: &RequestContext, key: QuotaKey) -> Option<Monotonic> {
    broker.security.in_debt_until(&broker.cluster, now.monotonic, &context.client, key)
}
