//! Describes and changes the configurations of topics, brokers and groups.

use std::collections::BTreeMap;

use kauri_protocol::{
    messages::{
        DescribeConfigsRequest, IncrementalAlterConfigsRequest,
        describe_configs::DescribeConfigsResource,
        incremental_alter_configs::{ChangedConfig, ChangedResource},
    },
    wire::Str,
};

use super::{
    Admin,
    call::{check, only},
    dispatcher::Route,
    topics::topic_error,
};
use crate::Result;

/// Kafka's codes for the operations of IncrementalAlterConfigs.
const SET: i8 = 0;
const DELETE: i8 = 1;
/// Kafka's `config_source` of a default value.
const SOURCE_DEFAULT: i8 = 5;

/// The topic, broker or group that a configuration belongs to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum ConfigResource {
    /// One topic, by name.
    Topic(String),
    /// One broker, by node id. That broker must be up.
    Broker(i32),
    /// The cluster-wide defaults for all brokers.
    AllBrokers,
    /// A consumer or share group. Its configuration may precede the group and outlives it.
    Group(String),
}

impl ConfigResource {
    const fn code(&self) -> i8 {
        match self {
            Self::Topic(_) => 2,
            Self::Broker(_) | Self::AllBrokers => 4,
            Self::Group(_) => 32,
        }
    }

    fn name(&self) -> Str {
        match self {
            Self::Topic(name) | Self::Group(name) => name.into(),
            Self::Broker(id) => id.to_string().into(),
            Self::AllBrokers => Str::default(),
        }
    }
}

/// The effective value of one configuration key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConfigEntry {
    /// `None` if the key is unset or sensitive.
    pub value: Option<Str>,
    /// Whether this is the built-in default, which neither the resource nor a broker's setting overrides.
    pub is_default: bool,
    /// Whether [`Admin::alter_configs`] cannot change it.
    pub is_read_only: bool,
    /// Whether it is a secret, whose value the broker withholds.
    pub is_sensitive: bool,
}

impl Admin {
    /// A topic's configuration, defaults included.
    ///
    /// # Errors
    /// `NotFound` if the topic does not exist. `AccessDenied` without `DescribeConfigs` on the topic.
    pub async fn topic_config(&self, topic: &str) -> Result<BTreeMap<Str, ConfigEntry>> {
        self.describe_configs(ConfigResource::Topic(topic.into())).await.map_err(|error| topic_error(topic, error))
    }

    /// Sets one key of a topic's configuration. `None` restores the default.
    ///
    /// # Errors
    /// As [`Admin::alter_configs`].
    pub async fn set_topic_config(&self, topic: &str, key: &str, value: Option<&str>) -> Result<()> {
        let altered = self.alter_configs(ConfigResource::Topic(topic.into()), [(key, value)]).await;
        altered.map_err(|error| topic_error(topic, error))
    }

    /// Sets one key of a group's configuration, such as `share.auto.offset.reset`. `None` restores the default.
    ///
    /// # Errors
    /// As [`Admin::alter_configs`].
    pub async fn set_group_config(&self, group: &str, key: &str, value: Option<&str>) -> Result<()> {
        self.alter_configs(ConfigResource::Group(group.into()), [(key, value)]).await
    }

    /// The configuration of a topic, broker or group, by key.
    ///
    /// # Errors
    /// `NotFound` if the topic does not exist. `AccessDenied` without `DescribeConfigs` on the topic, group or cluster.
    pub async fn describe_configs(&self, resource: ConfigResource) -> Result<BTreeMap<Str, ConfigEntry>> {
        let route = if let ConfigResource::Broker(node) = resource { Route::Node(node) } else { Route::Any };
        let (resource_type, resource_name) = (resource.code(), resource.name());
        let resources = vec![DescribeConfigsResource { resource_type, resource_name, configuration_keys: None }];
        self.call(route, DescribeConfigsRequest { resources, ..Default::default() }, |response| {
            let result = only(response.results)?;
            check(result.error_code, result.error_message.as_ref())?;
            let entries = result.configs.into_iter().map(|config| {
                let entry = ConfigEntry {
                    value: config.value.as_ref().map(Str::detached),
                    is_default: config.config_source == SOURCE_DEFAULT,
                    is_read_only: config.read_only,
                    is_sensitive: config.is_sensitive,
                };
                (config.name.detached(), entry)
            });
            Ok(entries.collect())
        })
        .await
    }

    /// Sets these keys, or restores their defaults for `None`. Other keys keep their values.
    ///
    /// # Errors
    /// `NotFound` if the topic does not exist. `Refused` if a key or a value is invalid. `AccessDenied` without
    /// `AlterConfigs` on the topic, group or cluster.
    pub async fn alter_configs<'a>(
        &self,
        resource: ConfigResource,
        changes: impl IntoIterator<Item = (&'a str, Option<&'a str>)>,
    ) -> Result<()> {
        let route = if let ConfigResource::Broker(node) = resource { Route::Node(node) } else { Route::Controller };
        let config = |(name, value): (&str, Option<&str>)| ChangedConfig {
            name: name.into(),
            config_operation: if value.is_some() { SET } else { DELETE },
            value: value.map(Str::from),
        };
        // Brokers refuse duplicate keys, so send only the last value of each key.
        let configs = BTreeMap::from_iter(changes).into_iter().map(config).collect();
        let resources =
            vec![ChangedResource { resource_type: resource.code(), resource_name: resource.name(), configs }];
        self.call(route, IncrementalAlterConfigsRequest { resources, ..Default::default() }, |response| {
            let result = only(response.responses)?;
            check(result.error_code, result.error_message.as_ref())
        })
        .await
    }
}
