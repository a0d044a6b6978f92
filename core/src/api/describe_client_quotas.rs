//! DescribeClientQuotas: there are none.

use kauri_protocol::messages::{DescribeClientQuotasRequest, DescribeClientQuotasResponse};

use super::{Progress, RequestContext, done};
use crate::{broker::Broker, time::Now};

pub(super) fn start(_: &mut Broker, _: Now, context: &RequestContext, _: DescribeClientQuotasRequest) -> Progress {
    done(context, &DescribeClientQuotasResponse { entries: Some(Vec::new()), ..Default::default() })
}
