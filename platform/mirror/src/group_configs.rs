//! Reads and sets the configurations of groups of all types.
//!
//! Invariant: a value that the destination refuses is named, and holds back no other.

use std::collections::BTreeMap;

use futures_util::{StreamExt, TryStreamExt, stream};
use kauri_client::{
    Admin, ErrorKind,
    admin::{ConfigResource, GroupType},
    sans_io::RawAdmin,
};
use kauri_protocol::{
    messages::{DescribeConfigsRequest, ListConfigResourcesRequest, describe_configs::DescribeConfigsResource},
    wire::Str,
};

use crate::{
    Destination, Error, Pattern, Result, Source,
    error::reason,
    groups::{self, GROUPS_AT_ONCE},
};

/// Kafka's codes for the resource type of a group, and for the source of a value that is set on it.
const GROUP_RESOURCE: i8 = 32;
const GROUP_CONFIG: i8 = 8;
const DESCRIBED_AT_ONCE: usize = 200;
pub(crate) const READING: &str = "reading the configurations of groups, which needs DescribeConfigs on them";

/// The values that are set on each group that has any. The group itself need not exist.
pub type GroupConfigs = BTreeMap<Str, BTreeMap<Str, Str>>;

impl Source {
    pub async fn group_configs(&self, pattern: &Pattern) -> Result<GroupConfigs> {
        read(self.admin(), |group| pattern.matches(group)).await.map_err(Error::source(READING))
    }
}

impl Destination {
    /// Sets these values, and keeps all others. Returns a sentence for each value that is refused.
    pub async fn configure_groups(&self, configs: &GroupConfigs) -> Result<Vec<String>> {
        let changes = configs.iter().map(|(group, values)| configure(self.admin(), group, values));
        let refusals = stream::iter(changes).buffered(GROUPS_AT_ONCE).try_concat().await;
        refusals.map_err(Error::destination("configuring groups"))
    }
}

async fn configure(admin: &Admin, group: &str, values: &BTreeMap<Str, Str>) -> kauri_client::Result<Vec<String>> {
    // Together first, because values may depend on each other.
    let all = values.iter().map(|(key, value)| (key.as_str(), Some(value.as_str())));
    match admin.alter_configs(ConfigResource::Group(group.to_owned()), all).await {
        Err(error) if !error.is_retriable() => {}
        result => return result.map(|()| Vec::new()),
    }
    let mut refusals = Vec::new();
    for (key, value) in values {
        match admin.set_group_config(group, key, Some(value.as_str())).await {
            Err(error) if !error.is_retriable() => {
                refusals.push(format!("the destination refused {key}={value} of group {group}: {}", reason(&error)));
            }
            result => result?,
        }
    }
    Ok(refusals)
}

pub(crate) async fn read(admin: &Admin, is_group: impl Fn(&str) -> bool) -> kauri_client::Result<GroupConfigs> {
    let (mut names, mut configs) = (names(admin).await?, GroupConfigs::new());
    names.retain(|name| !name.is_empty() && is_group(name));
    for names in names.chunks(DESCRIBED_AT_ONCE) {
        let resources = names.iter().cloned().map(|resource_name| DescribeConfigsResource {
            resource_type: GROUP_RESOURCE,
            resource_name,
            configuration_keys: None,
        });
        let request = DescribeConfigsRequest { resources: resources.collect(), ..Default::default() };
        let described = admin.request(None, request, |response| {
            let error = response.results.iter().map(|it| it.error_code).find(|error| error.is_error());
            error.map_or(Ok(response.results), Err)
        });
        for group in described.await? {
            let own = group.configs.into_iter().filter(|it| it.config_source == GROUP_CONFIG);
            let values = own.filter_map(|it| Some((it.name.detached(), it.value?.detached())));
            configs.insert(group.resource_name.detached(), values.collect());
        }
    }
    configs.retain(|_, values| !values.is_empty());
    Ok(configs)
}

/// The groups that may have a configuration.
async fn names(admin: &Admin) -> kauri_client::Result<Vec<Str>> {
    let listed = admin.request(None, ListConfigResourcesRequest { resource_types: vec![GROUP_RESOURCE] }, |it| {
        if it.error_code.is_ok() { Ok(it.config_resources) } else { Err(it.error_code) }
    });
    match listed.await {
        // Kafka lists them since 4.1. No configuration applies to a classic group.
        Err(error) if matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::AccessDenied) => {
            let (listed, failure) = groups::list(admin, true).await;
            let names = listed.into_iter().filter(|it| it.group_type != GroupType::Classic).map(|it| it.group);
            failure.map_or(Ok(names.collect()), Err)
        }
        listed => Ok(listed?.into_iter().map(|it| it.resource_name).collect()),
    }
}
