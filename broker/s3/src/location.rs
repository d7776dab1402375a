//! From the settings to a client of the bucket.

use std::fs;
use std::io::ErrorKind;
use std::str::FromStr;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential};
use object_store::azure::{AzureConfigKey, AzureCredential, MicrosoftAzureBuilder};
use object_store::client::HttpConnector;
use object_store::gcp::{GcpCredential, GoogleCloudStorageBuilder};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{Certificate, ClientOptions, ObjectStore, RetryConfig};
use url::Url;
use vela_config::Settings;

use crate::keys::Keys;
use crate::transport::Connector;

static AWS_KEYS: Keys<AwsCredential> = Keys::new();
static GOOGLE_KEYS: Keys<GcpCredential> = Keys::new();
static AZURE_KEYS: Keys<AzureCredential> = Keys::new();

const FORMS: &str = "s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX, file:///DIRECTORY, or `offload` for the \
    bucket of Pulsar's offload settings";

/// The bucket and the prefix that the settings name.
pub(crate) fn url(settings: &Settings) -> Result<Url, String> {
    let text = match settings.storage_url.as_deref() {
        None => return Err(format!("--storage-url must name the backup: {FORMS}")),
        Some("offload") => of_offload_settings(settings)?,
        Some(text) => text.to_owned(),
    };
    // The text is not repeated, since it may have a password in it.
    let mut url =
        Url::parse(&text).map_err(|e| format!("storageUrl is not a URL ({e}): give {FORMS}"))?;
    let has_host = url.host_str().is_some_and(|host| !host.is_empty());
    if !matches!(
        (url.scheme(), has_host),
        ("s3" | "gs" | "az", true) | ("file", false)
    ) || (url.scheme() == "file" && !text.contains(":/"))
    {
        return Err(format!("storageUrl must be {FORMS}"));
    }
    let has_user = !url.username().is_empty() || url.password().is_some();
    if has_user || url.port().is_some() || url.query().is_some() || url.fragment().is_some() {
        return Err("storageUrl takes only a bucket and a prefix: give credentials and the endpoint in environment \
            variables, such as AWS_ACCESS_KEY_ID and AWS_ENDPOINT_URL"
            .into());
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

/// The value of a variable without the line break that `echo` leaves at its end.
fn clean<'a>(name: &str, value: &'a str) -> Result<&'a str, String> {
    let value = value.trim_end_matches(['\r', '\n']);
    let is_document = name.ends_with("_CERTIFICATE") || name.ends_with("_SERVICE_ACCOUNT_KEY");
    // The library would panic when it makes a header or a URL of it.
    match !is_document && value.contains(char::is_control) {
        true => Err(format!(
            "{name} has a line break or another control character in it"
        )),
        false => Ok(value),
    }
}

/// Gives a builder the clean values of the variables that it has read.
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

/// The certificates in the file that Amazon's tools trust.
fn ca_bundle() -> Vec<Certificate> {
    let path = std::env::var("AWS_CA_BUNDLE").unwrap_or_default();
    let read = || -> Result<_, Box<dyn std::error::Error>> {
        let roots = match path.trim_end() {
            "" => return Ok(Vec::new()),
            path => Certificate::from_pem_bundle(&fs::read(path)?)?,
        };
        // Certificates are parsed only when a client is made.
        Connector::trusting(roots.clone()).connect(&ClientOptions::new())?;
        Ok(roots)
    };
    // The variable may be meant for another program.
    let warn = |error| tracing::warn!(path, "AWS_CA_BUNDLE is ignored: {error}");
    read().map_err(warn).unwrap_or_default()
}

fn s3(settings: &Settings) -> Result<AmazonS3Builder, String> {
    let mut builder = with_clean_variables(
        AmazonS3Builder::from_env(),
        "AWS_",
        AmazonS3Builder::with_config,
    )?;
    if let Some(region) = &settings.s3_managed_ledger_offload_region {
        builder = builder.with_region(clean("s3ManagedLedgerOffloadRegion", region)?);
    }
    let endpoint = settings.s3_managed_ledger_offload_service_endpoint.clone();
    if let Some(endpoint) = &endpoint {
        builder = builder.with_endpoint(endpoint.trim_end());
    }
    let variables = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
    let variables = variables.map(|name| (name, std::env::var(name).ok()));
    let is_amazon = endpoint.is_none() && variables.iter().all(|(_, value)| value.is_none());
    let region = builder.get_config_value(&AmazonS3ConfigKey::Region);
    if let Some(region) = region.filter(|it| is_amazon && it.contains([' ', '"'])) {
        return Err(format!(
            "AWS_REGION must be a name such as eu-central-1, not {region:?}"
        ));
    }
    for (name, endpoint) in variables
        .into_iter()
        .chain([("s3ManagedLedgerOffloadServiceEndpoint", endpoint)])
    {
        // The library would panic at the first request.
        let text = endpoint.as_deref().map(|it| clean(name, it)).transpose()?;
        match text.map(|text| Url::parse(text).ok().filter(|_| !text.contains(' '))) {
            None => {}
            Some(Some(url)) if url.scheme() == "https" => {}
            Some(Some(url)) if url.scheme() == "http" => builder = builder.with_allow_http(true),
            Some(_) => {
                return Err(format!(
                    "{name} must be a URL that begins with http:// or https://, without spaces"
                ));
            }
        }
    }
    Ok(builder)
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

/// Makes the directory of a `file://` URL, but not its parent: without that the path is probably wrong.
///
/// # Errors
/// A text for the operator.
pub fn prepare(settings: &Settings, data: &std::path::Path) -> Result<(), String> {
    let url = url(settings)?;
    let dir = url.to_file_path().ok().filter(|_| url.scheme() == "file");
    if (dir.as_ref().zip(data.canonicalize().ok())).is_some_and(|(dir, data)| dir.starts_with(data))
    {
        return Err(format!(
            "{url} is in the data directory: a backup has to be on another disk"
        ));
    }
    match dir.map(fs::create_dir) {
        Some(Err(e)) if e.kind() != ErrorKind::AlreadyExists => {
            Err(format!("{url} cannot be made: {e}"))
        }
        _ => Ok(()),
    }
}

/// The objects below the prefix, and what makes the connections to them.
pub(crate) fn open(
    url: &Url,
    settings: &Settings,
) -> Result<(Box<dyn ObjectStore>, Connector), String> {
    // Fails only if there is a provider already.
    let _ = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
    let fail = |error: &dyn std::fmt::Display| format!("{url} cannot be used: {error}");
    let bucket = url.host_str().unwrap_or_default();
    // `vela_objects::Client` repeats requests, so that the simulator sees it.
    let once = RetryConfig {
        max_retries: 0,
        ..RetryConfig::default()
    };
    let connector = match url.scheme() {
        "s3" => Connector::trusting(ca_bundle()),
        _ => Connector::default(),
    };
    // The builders share no trait. The first store only says which source of credentials the library has chosen.
    macro_rules! build {
        ($builder:expr, $keys:expr) => {{
            let builder = $builder.with_retry(once);
            let first = builder.clone().with_http_connector(connector.for_keys());
            let keys = $keys.renewed_by(first.build().map_err(|e| fail(&e))?.credentials());
            let builder = builder
                .with_credentials(keys)
                .with_http_connector(connector.clone());
            Box::new(builder.build().map_err(|e| fail(&e))?)
        }};
    }
    let store: Box<dyn ObjectStore> = match url.scheme() {
        "s3" => build!(s3(settings)?.with_bucket_name(bucket), AWS_KEYS),
        "gs" => build!(google(settings)?.with_bucket_name(bucket), GOOGLE_KEYS),
        "az" => build!(azure()?.with_container_name(bucket), AZURE_KEYS),
        // Below the root, because the directory may be away at the start.
        _ => Box::new(LocalFileSystem::new().with_fsync(true)),
    };
    let prefix = Path::from_url_path(url.path()).map_err(|e| fail(&e))?;
    Ok((Box::new(PrefixStore::new(store, prefix)), connector))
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
            assert!(s3(&settings).unwrap_err().contains("begins with http://"));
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
