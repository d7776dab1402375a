//! Parses the bucket URLs in the settings and builds their clients.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::str::FromStr;

use object_store::aws::AwsCredential;
use object_store::azure::{AzureConfigKey, AzureCredential, MicrosoftAzureBuilder};
use object_store::gcp::{GcpCredential, GoogleCloudStorageBuilder};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, RetryConfig};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use url::Url;
use vela_config::Settings;
use vela_object_store::BucketStatus;

use crate::amazon::S3ClientOptions;
use crate::keys::CachedCredentials;
use crate::objects::{BucketStatusHandle, ObjectStoreBucket};
use crate::transport::ObjectStoreHttpConnector;

static AWS_KEYS: CachedCredentials<AwsCredential> = CachedCredentials::new();
static JOURNAL_KEYS: CachedCredentials<AwsCredential> = CachedCredentials::new();
static GOOGLE_KEYS: CachedCredentials<GcpCredential> = CachedCredentials::new();
static AZURE_KEYS: CachedCredentials<AzureCredential> = CachedCredentials::new();

const FORMS: &str = "s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX, file:///DIRECTORY, or `offload` for the \
    bucket of Pulsar's offload settings";

/// Selects whether an S3 bucket is accessed with the endpoint, region and credentials of
/// `storageUrl`, or with those of `journalUrl`, where a cluster's brokers write their new log
/// blocks.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum BucketSettingsSource {
    Storage,
    Journal,
}

/// Returns the URL of the bucket and prefix configured as `storageUrl`.
pub(crate) fn url(settings: &Settings) -> Result<Url, String> {
    match &settings.storage_url {
        None => Err(format!("--storage-url must name the backup: {FORMS}")),
        Some(text) => parse("storageUrl", text, settings),
    }
}

/// Resolves the URL of a store to which a cluster's brokers write new log blocks, and the
/// credentials to use for it. The `VELA_JOURNAL_AWS_*` environment variables apply to the bucket of
/// `journalUrl` or, if that is not a separate S3 bucket, to a bucket that was formerly used for
/// this.
pub(crate) fn of_journal(
    text: &str,
    settings: &Settings,
) -> Result<(Url, BucketSettingsSource), String> {
    let (storage, parse) = (url(settings)?, |text| parse("journalUrl", text, settings));
    let url = match text {
        "" => storage.clone(),
        _ => parse(text)?,
    };
    let own = settings
        .journal_url
        .as_deref()
        .and_then(|it| parse(it).ok());
    let own = own.filter(|it| it.scheme() == "s3" && *it != storage);
    match url != storage && own.is_none_or(|own| own.host() == url.host()) {
        true => Ok((url, BucketSettingsSource::Journal)),
        false => Ok((url, BucketSettingsSource::Storage)),
    }
}

fn parse(setting: &str, text: &str, settings: &Settings) -> Result<Url, String> {
    let text = match text {
        "offload" => of_offload_settings(settings)?,
        _ => text.to_owned(),
    };
    let database = match setting {
        "journalUrl" => "postgres://USER@HOST/DATABASE, ",
        _ => "",
    };
    // Do not include the URL text in the error, because it may contain a password.
    let mut url = Url::parse(&text)
        .map_err(|e| format!("{setting} is not a URL ({e}): give {database}{FORMS}"))?;
    let has_host = url.host_str().is_some_and(|host| !host.is_empty());
    if !matches!(
        (url.scheme(), has_host),
        ("s3" | "gs" | "az", true) | ("file", false)
    ) || (url.scheme() == "file" && !text.contains(":/"))
    {
        return Err(format!("{setting} must be {database}{FORMS}"));
    }
    let has_user = !url.username().is_empty() || url.password().is_some();
    if has_user || url.port().is_some() || url.query().is_some() || url.fragment().is_some() {
        return Err(format!(
            "{setting} takes only a bucket and a prefix: give credentials and the endpoint in environment \
            variables, such as AWS_ACCESS_KEY_ID and AWS_ENDPOINT_URL"
        ));
    }
    let path = url.path().trim_end_matches('/').to_owned();
    url.set_path(&path);
    Ok(url)
}

fn of_offload_settings(settings: &Settings) -> Result<String, String> {
    let driver = settings.managed_ledger_offload_driver.as_deref();
    let (scheme, own) = match driver.map(str::to_ascii_lowercase).as_deref() {
        Some("aws-s3" | "s3" | "aliyun-oss") => ("s3", &settings.s3_managed_ledger_offload_bucket),
        Some("google-cloud-storage") => ("gs", &settings.gcs_managed_ledger_offload_bucket),
        Some("azureblob") => ("az", &None),
        _ => {
            return Err("with storageUrl=offload, managedLedgerOffloadDriver must be aws-s3, S3, aliyun-oss, \
                google-cloud-storage or azureblob"
                .into());
        }
    };
    let bucket = own
        .as_ref()
        .or(settings.managed_ledger_offload_bucket.as_ref());
    let bucket =
        bucket.ok_or("with storageUrl=offload, the offload settings must name a bucket")?;
    Ok(format!(
        "{scheme}://{bucket}/vela/{}",
        settings.cluster_name
    ))
}

/// Returns the value of an environment variable without the trailing line break that `echo` adds.
/// Rejects other control characters.
pub(crate) fn clean<'a>(name: &str, value: &'a str) -> Result<&'a str, String> {
    let value = value.trim_end_matches(['\r', '\n']);
    let is_document = name.ends_with("_CERTIFICATE") || name.ends_with("_SERVICE_ACCOUNT_KEY");
    // Reject control characters, because the `object_store` crate would panic when building a
    // header or URL from them.
    match !is_document && value.contains(char::is_control) {
        true => Err(format!(
            "{name} has a line break or another control character in it"
        )),
        false => Ok(value),
    }
}

/// Overrides the environment variables that `builder` has read with their values without trailing
/// line breaks.
fn with_clean_variables<B, K: FromStr>(
    mut builder: B,
    prefix: &str,
    set: fn(B, K, String) -> B,
) -> Result<B, String> {
    for (name, value) in std::env::vars_os() {
        if let Some((name, value)) = name.to_str().zip(value.to_str())
            && name.starts_with(prefix)
            && let Ok(key) = name.to_ascii_lowercase().parse()
            && let cleaned = clean(name, value)?
            && cleaned != value
        {
            builder = set(builder, key, cleaned.to_owned());
        }
    }
    Ok(builder)
}

/// Loads the extra root certificates from the file named by `AWS_CA_BUNDLE`, as Amazon's tools do.
fn ca_bundle(options: &S3ClientOptions) -> Vec<CertificateDer<'static>> {
    let (variable, path) = options.ca_bundle().unwrap_or_default();
    let read = || -> Result<_, Box<dyn std::error::Error>> {
        let roots = match path {
            "" => return Ok(Vec::new()),
            path => CertificateDer::pem_file_iter(path)?.collect::<Result<Vec<_>, _>>()?,
        };
        match roots.iter().all(crate::trust::is_usable) {
            true => Ok(roots),
            false => Err("it has a damaged certificate".into()),
        }
    };
    // Only warn about an unusable bundle, because the variable may be meant for another program.
    let warn = |error| tracing::warn!(path, "{variable} is ignored: {error}");
    read().map_err(warn).unwrap_or_default()
}

fn s3(
    role: BucketSettingsSource,
    settings: &Settings,
) -> (S3ClientOptions, &'static CachedCredentials<AwsCredential>) {
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let variables = Vec::from_iter(variables);
    let options = S3ClientOptions::new(&variables, settings);
    match role {
        BucketSettingsSource::Storage => (options, &AWS_KEYS),
        BucketSettingsSource::Journal => (options.for_journal(&variables), &JOURNAL_KEYS),
    }
}

fn google(settings: &Settings) -> Result<GoogleCloudStorageBuilder, String> {
    let builder = GoogleCloudStorageBuilder::from_env();
    let builder = with_clean_variables(builder, "GOOGLE_", GoogleCloudStorageBuilder::with_config)?;
    Ok(
        match &settings.gcs_managed_ledger_offload_service_account_key_file {
            Some(key) => builder.with_service_account_path(key),
            None => builder,
        },
    )
}

fn azure() -> Result<MicrosoftAzureBuilder, String> {
    let builder = MicrosoftAzureBuilder::from_env();
    let builder = with_clean_variables(builder, "AZURE_", MicrosoftAzureBuilder::with_config)?;
    Ok(match builder.get_config_value(&AzureConfigKey::Endpoint) {
        Some(endpoint) if endpoint.starts_with("http://") => builder.with_allow_http(true),
        _ => builder,
    })
}

/// Creates the directory of a `file://` bucket, but not its parent, because a missing parent
/// probably means that the path is wrong.
///
/// # Errors
/// Returns a message for the operator.
pub fn prepare(settings: &Settings, data: &std::path::Path) -> Result<(), String> {
    let url = url(settings)?;
    let dir = url.to_file_path().ok().filter(|_| url.scheme() == "file");
    // The data directory may have yet to be created.
    let data = data.canonicalize().or_else(|_| std::path::absolute(data));
    if (dir.as_ref().zip(data.ok())).is_some_and(|(dir, data)| dir.starts_with(data)) {
        return Err(format!(
            "{url} is in the data directory: a backup has to be on another disk"
        ));
    }
    // Like the data directory, the backup contains all messages, so other users must not enter it.
    match dir.map(|dir| fs::DirBuilder::new().mode(0o700).create(dir)) {
        Some(Err(e)) if e.kind() != ErrorKind::AlreadyExists => {
            Err(format!("{url} cannot be made: {e}"))
        }
        _ => Ok(()),
    }
}

/// Creates the client for the objects under the prefix of `url`.
pub(crate) fn open(
    url: Url,
    role: BucketSettingsSource,
    settings: &Settings,
) -> Result<ObjectStoreBucket, String> {
    // Ignore the error, which only means that a crypto provider is already installed.
    let _ = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
    let fail = |error: &dyn std::fmt::Display| format!("{url} cannot be used: {error}");
    let bucket = url.host_str().unwrap_or_default();
    // Disable the library's retries. `vela_object_store::BucketClient` retries instead, so that the
    // simulator exercises the same logic.
    let once = RetryConfig {
        max_retries: 0,
        ..RetryConfig::default()
    };
    let prefix = Path::from_url_path(url.path()).map_err(|e| fail(&e))?;
    let (mut connector, mut unsigned) = (ObjectStoreHttpConnector::default(), None);
    // This is a macro because the cloud providers' builders share no trait. The first client is
    // built only to obtain the credential source that the `object_store` crate chooses.
    macro_rules! connected {
        ($builder:expr, $keys:expr) => {{
            let builder = $builder.with_retry(once);
            let first = builder.clone().with_http_connector(connector.for_keys());
            let keys = $keys.renewed_by(first.build().map_err(|e| fail(&e))?.credentials());
            builder
                .with_credentials(keys)
                .with_http_connector(connector.clone())
        }};
    }
    let store = match url.scheme() {
        "s3" => {
            let (options, keys) = s3(role, settings);
            connector = ObjectStoreHttpConnector::trusting(ca_bundle(&options)).with_one_pool();
            let skips_hashes = options.may_skip_hashes();
            let builder = connected!(options.builder(bucket)?, keys);
            if skips_hashes {
                let store = builder.clone().with_unsigned_payload(true).build();
                unsigned = Some(below(&prefix, store).map_err(|e| fail(&e))?);
            }
            below(&prefix, builder.build())
        }
        "gs" => {
            let builder = google(settings)?.with_bucket_name(bucket);
            below(&prefix, connected!(builder, GOOGLE_KEYS).build())
        }
        "az" => {
            let builder = azure()?.with_container_name(bucket);
            below(&prefix, connected!(builder, AZURE_KEYS).build())
        }
        // Root the store at `/` and use the path as a prefix, because the directory may be
        // unavailable at startup.
        _ => below(&prefix, Ok(LocalFileSystem::new().with_fsync(true))),
    };
    let store = store.map_err(|e| fail(&e))?;
    let report = BucketStatusHandle::new(BucketStatus {
        url: url.to_string(),
        interval_ms: settings.backup_interval_seconds * 1000,
        ..BucketStatus::default()
    });
    Ok(ObjectStoreBucket::new(store, connector, url, report).with_unsigned(unsigned))
}

fn below(
    prefix: &Path,
    store: object_store::Result<impl ObjectStore>,
) -> object_store::Result<Box<dyn ObjectStore>> {
    Ok(Box::new(PrefixStore::new(store?, prefix.clone())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(text: &str) -> Result<String, String> {
        let settings = Settings {
            storage_url: Some(text.into()),
            managed_ledger_offload_driver: Some("aws-s3".into()),
            s3_managed_ledger_offload_bucket: Some("old".into()),
            ..Settings::default()
        };
        url(&settings).map(String::from)
    }

    #[test]
    fn a_new_backup_directory_is_private() {
        let dir = std::env::temp_dir().join(format!("vela-backup-{}", std::process::id()));
        let settings = Settings {
            storage_url: Some(format!("file://{}", dir.display())),
            ..Settings::default()
        };
        assert_eq!(prepare(&settings, "/nonexistent".as_ref()), Ok(()));
        let mode = fs::metadata(&dir).map(|it| std::os::unix::fs::MetadataExt::mode(&it) & 0o777);
        assert!(fs::remove_dir(&dir).is_ok());
        assert_eq!(mode.ok(), Some(0o700));
    }

    #[test]
    fn a_location_has_one_spelling() {
        for (text, wanted) in [
            ("s3://b/p/q/", "s3://b/p/q"),
            ("gs://b", "gs://b"),
            ("file:///mnt/x/", "file:///mnt/x"),
            ("offload", "s3://old/vela/standalone"),
        ] {
            assert_eq!(of(text).as_deref(), Ok(wanted));
        }
    }

    #[test]
    fn the_journals_variables_reach_neither_the_storage_nor_another_bucket() {
        for (own, asked, role) in [
            (None, "", BucketSettingsSource::Storage),
            (Some("s3://b/p"), "s3://b/p/", BucketSettingsSource::Storage),
            (Some("s3://fast/p"), "", BucketSettingsSource::Storage),
            (
                Some("s3://fast/p"),
                "s3://fast/p",
                BucketSettingsSource::Journal,
            ),
            (
                Some("s3://fast/p"),
                "s3://former/p",
                BucketSettingsSource::Storage,
            ),
            (
                Some("postgres://host/db"),
                "s3://former/p",
                BucketSettingsSource::Journal,
            ),
            (None, "s3://former/p", BucketSettingsSource::Journal),
        ] {
            let settings = Settings {
                storage_url: Some("s3://b/p".into()),
                journal_url: own.map(Into::into),
                ..Settings::default()
            };
            assert_eq!(
                of_journal(asked, &settings).unwrap().1,
                role,
                "{own:?} {asked}"
            );
        }
    }

    #[test]
    fn an_endpoint_without_a_scheme_is_refused() {
        for text in [
            "127.0.0.1:9000",
            "localhost:9000",
            "http://a b",
            " http://a",
            "",
        ] {
            let settings = Settings {
                s3_managed_ledger_offload_service_endpoint: Some(text.into()),
                ..Settings::default()
            };
            let error = S3ClientOptions::new(&[], &settings)
                .builder("b")
                .unwrap_err();
            assert!(error.contains("begins with http://"));
        }
    }

    #[test]
    fn a_last_line_break_is_dropped_and_an_inner_one_names_its_variable() {
        assert_eq!(clean("AWS_REGION", "eu-west-1\r\n"), Ok("eu-west-1"));
        assert_eq!(clean("GOOGLE_SERVICE_ACCOUNT_KEY", "{\n}"), Ok("{\n}"));
        let error = clean("AWS_SESSION_TOKEN", "secret\nsecret").unwrap_err();
        assert!(error.contains("AWS_SESSION_TOKEN") && !error.contains("secret"));
    }

    #[test]
    fn anything_else_is_refused_without_repeating_a_secret() {
        for text in [
            "/mnt/x",
            "file://mnt/x",
            "file:mnt",
            "s3:///p",
            "http://host/b",
            "s3://key:secret@b/p",
            "s3://host:9000/b",
            "s3://b/p?token=secret",
        ] {
            let error = of(text).err();
            assert!(error.is_some_and(|it| !it.contains("secret")), "{text}");
        }
    }
}
