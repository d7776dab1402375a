//! The broker's settings, each defined once: name, type, default, unit, range and help text.
//!
//! A setting has the name that Apache Pulsar gives it in `broker.conf`; Vela's own follow the same
//! form. Its value comes from the first of: a flag in kebab case (`--max-message-size`), an
//! environment variable (`VELA_MAX_MESSAGE_SIZE`), Pulsar's forms of configuration ([`Conf`]), and
//! its default. See [`resolve`].
//!
//! A dynamic setting may be set while the broker runs. That value overrides all others, also after
//! a restart, until it is deleted: see [`DYNAMIC`].
//!
//! This crate is internal: any release may change its API.

pub mod access;
mod cluster;
mod conf;
mod definition;
pub mod endpoints;
mod groups;
mod interceptors;
mod listeners;
mod offload;
mod properties;
mod pulsar_defaults;
pub mod record;
mod resolve;
mod scope;
mod secret;
mod settings;
mod strategy;
mod sub_types;
mod threshold;
mod unserved;
mod value;

pub use cluster::{ClusterSettings, MetadataUrl, is_database_url};
pub use conf::{Conf, LARGEST, PREFIX, Unserved};
pub use definition::Definition;
pub use groups::{GROUPS, Group};
pub use interceptors::Interceptors;
pub use listeners::{AdvertisedListeners, BindAddresses};
pub use offload::OffloadPolicy;
pub use resolve::{Effective, Lookup, SettingError, Source, Sources, resolve, resolve_with};
pub use secret::{Password, PluginParameters, Secret, hide_passwords};
pub use settings::{DEFINITIONS, Settings};
pub use strategy::Strategy;
pub use sub_types::{SubType, SubTypes};
pub use threshold::Threshold;
pub use value::{
    BufferSize, CacheSize, CommaList, CorePorts, InactiveTopicMode, LogFormat, LogLevel,
    QuotaPolicy, ReplicationStart, SchemaStrategy, Switch, Sync, TopicType, Uring, Value,
};

/// The key prefix of dynamic overrides in the metadata store. `config/NAME` holds the value exactly
/// as it was submitted.
pub const DYNAMIC: &str = "config/";

/// Returns the definition of a setting, given its Pulsar-style name.
#[must_use]
pub fn definition(name: &str) -> Option<&'static Definition> {
    DEFINITIONS
        .iter()
        .find(|definition| definition.name == name)
}

#[cfg(test)]
mod reference;
#[cfg(test)]
mod tests;
