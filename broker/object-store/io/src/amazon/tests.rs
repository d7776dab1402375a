//! Tests the requests that result from S3 options. Responses come from an in-memory mock, so no
//! request leaves the process.

use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService,
};
use object_store::{ClientOptions, ObjectStore};
use vela_object_store::{Bucket, BucketStatus};

use super::*;
use crate::transport::ObjectStoreHttpConnector;
use crate::{BucketStatusHandle, ObjectStoreBucket};

const EXPRESS: &str = "fast--euw1-az1--x-s3";
const STORAGE: &str =
    "AWS_ACCESS_KEY_ID=main AWS_SECRET_ACCESS_KEY=s AWS_SESSION_TOKEN=t AWS_REGION=eu-west-1";
const SESSION: &str = "<CreateSessionResult><Credentials><SessionToken>t</SessionToken><SecretAccessKey>s</SecretAccessKey>\
    <AccessKeyId>session</AccessKeyId><Expiration>2100-01-01T00:00:00Z</Expiration></Credentials></CreateSessionResult>";

/// A mock S3 server that records the URL and headers of each request. It lists `j/1999` down to
/// `j/1`, and rejects unsigned payloads.
#[derive(Clone, Debug, Default)]
struct Server(Arc<Mutex<Vec<String>>>);

impl HttpConnector for Server {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Server {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let headers = request.headers().values().map(|it| it.to_str().unwrap());
        let seen = format!("{} {}", request.uri(), Vec::from_iter(headers).join(" "));
        let entry = |n| {
            format!(
                "<Contents><Key>j/{n}</Key><Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            )
        };
        let body = match request.uri().query() {
            None => String::new(),
            Some("session") => SESSION.into(),
            Some(_) => format!("<R>{}</R>", String::from_iter((1..2000).rev().map(entry))),
        };
        let mut response = HttpResponse::new(body.into());
        response.headers_mut().insert("etag", 1.into());
        if seen.contains("UNSIGNED-PAYLOAD") {
            *response.status_mut() = reqwest::StatusCode::FORBIDDEN;
        }
        self.0.lock().unwrap().push(seen);
        Ok(response)
    }
}

impl Server {
    fn store(&self, options: S3ClientOptions, bucket: &str) -> Box<dyn ObjectStore> {
        let builder = options.builder(bucket).unwrap();
        Box::new(builder.with_http_connector(self.clone()).build().unwrap())
    }

    fn objects(&self, options: S3ClientOptions, bucket: &str) -> ObjectStoreBucket {
        let (url, report) = (
            format!("s3://{bucket}"),
            BucketStatusHandle::new(BucketStatus::default()),
        );
        ObjectStoreBucket::new(
            self.store(options, bucket),
            ObjectStoreHttpConnector::default(),
            url.parse().unwrap(),
            report,
        )
    }
}

/// Returns the options for the storage bucket and the journal bucket, with the additional variables
/// in `more`.
fn options(more: &str) -> (S3ClientOptions, S3ClientOptions) {
    let pairs = STORAGE
        .split(' ')
        .chain(more.split(' '))
        .filter_map(|it| it.split_once('='));
    let variables = Vec::from_iter(pairs.map(|(name, value)| (name.into(), value.into())));
    let storage = || S3ClientOptions::new(&variables, &Settings::default());
    (storage(), storage().for_journal(&variables))
}

async fn assert_put_has(options: S3ClientOptions, bucket: &str, parts: &[&str]) -> String {
    let server = Server::default();
    let objects = server.objects(options, bucket);
    objects.put("a", "x".into(), true).await.unwrap();
    let seen = server.0.lock().unwrap().pop().unwrap();
    assert!(parts.iter().all(|part| seen.contains(part)), "{seen}");
    seen
}

#[tokio::test]
async fn the_journal_has_its_own_endpoint_region_and_keys() {
    let (storage, journal) = options(
        "AWS_ENDPOINT_URL_S3=https://main.test VELA_JOURNAL_AWS_ENDPOINT_URL=https://fast.test \
         VELA_JOURNAL_AWS_DEFAULT_REGION=near VELA_JOURNAL_AWS_ACCESS_KEY_ID=own VELA_JOURNAL_AWS_SECRET_ACCESS_KEY=s",
    );
    assert_put_has(
        storage,
        "b",
        &["//main.test/b/a", "=main/", "/eu-west-1/", "security-token"],
    )
    .await;
    let seen = assert_put_has(journal, "b", &["//fast.test/b/a", "=own/", "/near/"]).await;
    assert!(!seen.contains("security-token"), "{seen}");
}

#[tokio::test]
async fn a_directory_bucket_gets_sessions_at_its_zone_beside_a_normal_bucket() {
    let zonal = format!("https://{EXPRESS}.s3express-euw1-az1.eu-west-1.amazonaws.com/a ");
    for more in [
        "",
        "AWS_S3_EXPRESS=true",
        "AWS_ENDPOINT_URL=https://s3.eu-west-1.amazonaws.com",
        "AWS_ENDPOINT_URL=https://main.test VELA_JOURNAL_AWS_ENDPOINT_URL=",
    ] {
        let (storage, journal) = options(more);
        assert_put_has(storage, "b", &["/b/a ", "=main/"]).await;
        assert_put_has(journal, EXPRESS, &[&zonal, "=session/", "s3session-token"]).await;
    }
}

#[tokio::test]
async fn the_name_of_a_directory_bucket_means_nothing_at_another_server() {
    let (_, journal) = options("AWS_ENDPOINT_URL=https://main.test");
    assert_put_has(journal, EXPRESS, &["//main.test/", "=main/"]).await;
}

#[tokio::test]
async fn an_object_is_found_anywhere_in_the_list_of_a_directory_bucket() {
    let objects = Server::default().objects(options("").1, EXPRESS);
    assert_eq!(objects.has("j/1").await, Ok(true));
    assert_eq!(objects.has("j/0").await, Ok(false));
}

#[test]
fn payloads_are_hashed_without_tls_or_on_request() {
    for (more, skips) in [
        ("", true),
        ("AWS_ENDPOINT_URL=https://a", true),
        ("AWS_ENDPOINT_URL=http://a", false),
        (
            "AWS_ENDPOINT_URL=https://a AWS_ENDPOINT_URL_S3=http://a",
            false,
        ),
        (
            "AWS_ENDPOINT_URL_S3=https://a VELA_JOURNAL_AWS_ENDPOINT=http://a",
            false,
        ),
        ("AWS_UNSIGNED_PAYLOAD=false", false),
    ] {
        assert_eq!(options(more).1.may_skip_hashes(), skips, "{more}");
    }
}

#[tokio::test]
async fn a_bucket_that_refuses_an_unsigned_payload_gets_signed_ones() {
    let server = Server::default();
    let unsigned = server.store(options("AWS_UNSIGNED_PAYLOAD=true").0, "b");
    let objects = server
        .objects(options("").0, "b")
        .with_unsigned(Some(unsigned));
    for name in ["a", "b"] {
        objects.put(name, "x".into(), true).await.unwrap();
    }
    let seen = server.0.lock().unwrap();
    let unsigned = Vec::from_iter(seen.iter().map(|it| it.contains("UNSIGNED-PAYLOAD")));
    assert_eq!(unsigned, [true, false, false]);
}
