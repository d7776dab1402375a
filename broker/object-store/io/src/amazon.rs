//! Builds the options of an S3 client from the `AWS_*` environment variables and Pulsar's settings.

use std::collections::BTreeMap;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use url::Url;
use vela_config::Settings;

use crate::location::clean;

/// The prefix of the environment variables that override the corresponding `AWS_` variables for the
/// `journalUrl` bucket, to which the brokers of a cluster write their new log blocks.
pub const JOURNAL_VARIABLES: &str = "VELA_JOURNAL_AWS_";
const CA_BUNDLE: &str = "aws_ca_bundle";

/// Groups of S3 options that only make sense together. If the environment sets any option of a
/// group for the `journalUrl` bucket, that bucket inherits none of the group from the `storageUrl`
/// bucket.
const GROUPS: [&[Key]; 3] = [
    &[Key::Endpoint, Key::S3Endpoint],
    &[Key::Region, Key::DefaultRegion],
    &[Key::AccessKeyId, Key::SecretAccessKey, Key::Token],
];

/// Returns whether `name` is the name of an S3 directory bucket, as used by S3 Express.
pub(crate) fn is_directory_bucket(name: &str) -> bool {
    name.ends_with("--x-s3") || name.ends_with("--xa-s3")
}

/// An option's value, and the name of the environment variable or setting that supplied it.
struct S3OptionWithSource {
    by: String,
    value: String,
}

/// The options of an S3 client, keyed by their names in the `object_store` crate.
#[derive(Default)]
pub(crate) struct S3ClientOptions(BTreeMap<String, S3OptionWithSource>);

impl S3ClientOptions {
    /// Builds the options for the main storage bucket.
    pub(crate) fn new(variables: &[(String, String)], settings: &Settings) -> Self {
        let mut options = Self::read(variables, "AWS_");
        if let Some(region) = &settings.s3_managed_ledger_offload_region {
            options.set(Key::Region, "s3ManagedLedgerOffloadRegion", region);
        }
        if let Some(endpoint) = &settings.s3_managed_ledger_offload_service_endpoint {
            options.set(
                Key::Endpoint,
                "s3ManagedLedgerOffloadServiceEndpoint",
                endpoint.trim_end(),
            );
        }
        options
    }

    /// Derives the options for the `journalUrl` bucket, which receives a cluster's new log blocks,
    /// from those of the `storageUrl` bucket. An empty environment variable removes the inherited
    /// value.
    pub(crate) fn for_journal(mut self, variables: &[(String, String)]) -> Self {
        let own = Self::read(variables, JOURNAL_VARIABLES);
        let is_own = |group: &&[Key]| group.iter().any(|key| own.get(key).is_some());
        for key in GROUPS.into_iter().filter(is_own).flatten() {
            self.0.remove(key.as_ref());
        }
        for (key, given) in own.0 {
            match given.value.trim().is_empty() {
                true => self.0.remove(&key),
                false => self.0.insert(key, given),
            };
        }
        self
    }

    fn read(variables: &[(String, String)], prefix: &str) -> Self {
        let mut options = Self::default();
        for (name, value) in variables {
            let Some(rest) = name.strip_prefix(prefix) else {
                continue;
            };
            let lower = format!("aws_{}", rest.to_ascii_lowercase());
            match lower.parse::<Key>() {
                Ok(key) => options.set(key, name, value),
                Err(_) => options.set(lower, name, value),
            }
        }
        options
    }

    fn set(&mut self, key: impl AsRef<str>, by: &str, value: &str) {
        let (by, value) = (by.to_owned(), value.to_owned());
        self.0
            .insert(key.as_ref().to_owned(), S3OptionWithSource { by, value });
    }

    fn get(&self, key: impl AsRef<str>) -> Option<&S3OptionWithSource> {
        self.0.get(key.as_ref())
    }

    fn endpoint(&self) -> Option<&str> {
        Some(&self.get(Key::S3Endpoint).or(self.get(Key::Endpoint))?.value)
    }

    /// Returns the name of the environment variable that specifies a CA bundle file, and its value.
    pub(crate) fn ca_bundle(&self) -> Option<(&str, &str)> {
        self.get(CA_BUNDLE).map(|it| (&*it.by, it.value.trim_end()))
    }

    /// Returns whether uploads may omit the SHA-256 payload hash: TLS protects them, and the
    /// operator has not configured this explicitly.
    pub(crate) fn may_skip_hashes(&self) -> bool {
        let has_tls = |text| Url::parse(text).is_ok_and(|url| url.scheme() == "https");
        self.endpoint().is_none_or(has_tls) && self.get(Key::UnsignedPayload).is_none()
    }

    /// Creates an S3 client builder for `bucket` with these options.
    ///
    /// # Errors
    /// Returns a message that names any value that would make the `object_store` crate panic.
    pub(crate) fn builder(mut self, bucket: &str) -> Result<AmazonS3Builder, String> {
        self.choose_express(bucket);
        let (mut builder, mut is_plain) = (AmazonS3Builder::new(), false);
        for (key, S3OptionWithSource { by, value }) in &self.0 {
            let Ok(key) = key.parse() else { continue };
            let value = clean(by, value)?;
            if matches!(key, Key::Endpoint | Key::S3Endpoint) {
                let url = Url::parse(value).ok().filter(|_| !value.contains(' '));
                let url = url.filter(|it| matches!(it.scheme(), "http" | "https"));
                let wrong = || {
                    format!(
                        "{by} must be a URL that begins with http:// or https://, without spaces"
                    )
                };
                is_plain |= url.ok_or_else(wrong)?.scheme() == "http";
            }
            builder = builder.with_config(key, value);
        }
        if let Some(S3OptionWithSource { by, value }) =
            self.get(Key::Region).or(self.get(Key::DefaultRegion))
            && self.endpoint().is_none()
            && value.contains([' ', '"'])
        {
            return Err(format!(
                "{by} must be a name such as eu-central-1, not {value:?}"
            ));
        }
        if is_plain {
            builder = builder.with_allow_http(true);
        }
        Ok(builder.with_bucket_name(bucket))
    }

    /// Enables S3 Express for a directory bucket on AWS, which is served only at its zonal
    /// endpoint. On other servers the bucket name has no special meaning.
    fn choose_express(&mut self, bucket: &str) {
        if !is_directory_bucket(bucket) {
            return self.set(Key::S3Express, bucket, "false");
        }
        let is_amazon = self
            .endpoint()
            .is_none_or(|it| it.contains(".amazonaws.com"));
        if is_amazon && self.endpoint().is_none_or(|it| !it.contains("s3express-")) {
            self.0.remove(Key::Endpoint.as_ref());
            self.0.remove(Key::S3Endpoint.as_ref());
        }
        if is_amazon && self.get(Key::S3Express).is_none() {
            self.set(Key::S3Express, bucket, "true");
        }
    }
}

#[cfg(test)]
mod tests;
