//! Cut: hands the steps of a backup's consistent cut to [`crate::cuts`]. No step waits.

use std::{collections::BTreeSet, time::Duration};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        CutRequest, CutResponse,
        cut::{OPEN, PAUSE, PAUSE_MS_MAX, RELEASE, RENEW, REPORT, RESUME},
    },
};

use super::{Operation, Progress, RequestContext, Resource, access, done};
use crate::{
    broker::{Broker, host},
    ids::GroupId,
    partition::CutId,
    time::{Monotonic, Now},
};

pub(super) fn start(broker: &mut Broker, now: Now, context: &RequestContext, request: CutRequest) -> Progress {
    let response = step(broker, now.monotonic, context, request);
    done(context, &response.unwrap_or_else(|error_code| CutResponse { error_code, ..Default::default() }))
}

fn step(
    broker: &mut Broker,
    now: Monotonic,
    context: &RequestContext,
    request: CutRequest,
) -> Result<CutResponse, ErrorCode> {
    match request.step {
        OPEN => access(broker, context).cluster(Operation::Alter)?,
        _ => access(broker, context).cluster_quietly(Operation::Alter)?,
    }
    let (cut, mut response) = (CutId(request.cut), CutResponse::default());
    match request.step {
        OPEN => {
            let named: BTreeSet<_> = request.skipped.into_iter().collect();
            let is_hidden = |name: &str| !access(broker, context).may(Operation::Describe, Resource::Topic, name);
            let topics = broker.image().topics().filter(|topic| !topic.is_internal());
            let skipped = topics.filter(|topic| named.contains(&topic.id.0) || is_hidden(topic.name.as_str()));
            let skipped = skipped.map(|topic| topic.id).collect();
            broker.cuts.open(now, cut, skipped)?;
        }
        PAUSE => {
            let limit = Duration::from_millis(request.pause_ms.clamp(0, PAUSE_MS_MAX).unsigned_abs().into());
            broker.cuts.pause(&mut broker.replicas, now, cut, limit)?;
            response.token = now.0.cast_signed();
        }
        RESUME => broker.cuts.resume(host!(broker, cuts), now, cut, Monotonic(request.token.cast_unsigned()))?,
        REPORT => (response.report, response.is_complete) = broker.cuts.take_report(now, cut)?,
        RENEW => {
            let copied = request.copied.into_iter().map(|log| GroupId(log.cast_unsigned()));
            broker.cuts.renew(&mut broker.replicas, now, cut, copied);
        }
        RELEASE => broker.cuts.release(now, cut),
        _ => return Err(ErrorCode::InvalidRequest),
    }
    Ok(response)
}
