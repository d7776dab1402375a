//! Tests the real client against a loopback server with scripted responses.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;

use object_store::aws::AmazonS3Builder;
use object_store::memory::InMemory;
use vela_object_store::BucketClient;

use super::*;
use crate::transport::POOL_AGE_MIN;
use crate::transport::progress;

const NO_NAMES: &str = "<ListBucketResult></ListBucketResult>";
const ONE_NAME: &str = "<ListBucketResult><Contents><Key>data/17</Key><Size>1</Size>\
    <LastModified>2026-01-01T00:00:00Z</LastModified></Contents></ListBucketResult>";
const SILENCE: (u16, &str) = (0, "");

/// The connection number, request line and body of each request received.
type Seen = Arc<Mutex<Vec<(usize, String, Vec<u8>)>>>;

/// Returns a client connected to a test server that sends `answers` in order, and the server's log
/// of requests.
fn serve(answers: &[(u16, &'static str)]) -> (ObjectStoreBucket, Seen) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let (seen, answers) = (Seen::default(), answers.to_vec());
    let requests = Arc::clone(&seen);
    let converse = move |number, stream| {
        let mut stream: BufReader<std::net::TcpStream> = BufReader::new(stream);
        loop {
            let lines = stream.by_ref().lines().map_while(Result::ok);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            let Some(first) = head.first() else { return };
            let length = head
                .iter()
                .find_map(|it| it.strip_prefix("content-length: "));
            let mut body = vec![0; length.map_or(0, |it| it.parse().unwrap())];
            stream.read_exact(&mut body).unwrap();
            let mut requests = requests.lock().unwrap();
            let (status, text) = *answers.get(requests.len()).unwrap();
            requests.push((number, first.clone(), body));
            if (status, text) != SILENCE {
                let length = text.len();
                let answer = format!(
                    "HTTP/1.1 {status} X\r\netag: e\r\ncontent-length: {length}\r\n\r\n{text}"
                );
                stream.get_mut().write_all(answer.as_bytes()).unwrap();
            }
        }
    };
    std::thread::spawn(move || {
        for (number, stream) in listener.incoming().enumerate() {
            let converse = converse.clone();
            std::thread::spawn(move || converse(number, stream.unwrap()));
        }
    });
    // Ignore the error, which only means that another test has already installed the crypto
    // provider.
    let _ = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
    let connector = ObjectStoreHttpConnector::default();
    let store = AmazonS3Builder::new()
        .with_endpoint(endpoint)
        .with_allow_http(true)
        .with_bucket_name("b")
        .with_access_key_id("test")
        .with_secret_access_key("test")
        .with_http_connector(connector.clone());
    let (store, url) = (Box::new(store.build().unwrap()), "s3://b".parse().unwrap());
    (
        ObjectStoreBucket::new(
            store,
            connector,
            url,
            BucketStatusHandle::new(BucketStatus::default()),
        ),
        seen,
    )
}

#[tokio::test]
async fn a_404_means_absent_only_if_a_list_agrees() {
    for (list, is_absent) in [
        ((404, "no route"), false),
        ((200, ONE_NAME), false),
        ((200, NO_NAMES), true),
    ] {
        let (objects, seen) = serve(&[(404, "no route"), list]);
        let error = BucketClient(objects)
            .get("data/17", None)
            .await
            .unwrap_err();
        assert_eq!(
            matches!(error, ObjectStoreError::Absent(_)),
            is_absent,
            "{error}"
        );
        let (_, line, _) = seen.lock().unwrap().pop().unwrap();
        assert!(line.contains("start-after=data%2F1"), "{line}");
    }
}

#[tokio::test]
async fn a_sealed_message_of_any_size_is_read_back() {
    let (store, url) = (Box::new(InMemory::new()), "s3://b".parse().unwrap());
    let report = BucketStatusHandle::new(BucketStatus::default());
    let client = BucketClient(ObjectStoreBucket::new(
        store,
        ObjectStoreHttpConnector::default(),
        url,
        report,
    ));
    for len in (WHOLE_MAX - 16..WHOLE_MAX + 2).chain([0, 40 * WHOLE_MAX]) {
        let message = Vec::from_iter((0..len).map(|n| (n % 251) as u8));
        client.put_sealed("a/b", &message, false).await.unwrap();
        let read: Vec<u8> = client.get_sealed("a/b").await.unwrap();
        assert!(read == message, "{len} bytes");
    }
}

#[tokio::test]
async fn a_409_means_exists_only_if_a_list_agrees() {
    for (answers, exists) in [
        (&[(412, "")][..], true),
        (&[(409, ""), (200, ONE_NAME)], true),
        (&[(409, ""), (200, NO_NAMES)], false),
    ] {
        let error = serve(answers)
            .0
            .put("data/17", "x".into(), true)
            .await
            .unwrap_err();
        assert_eq!(
            matches!(error, ObjectStoreError::Exists(_)),
            exists,
            "{error}"
        );
    }
}

#[tokio::test]
async fn after_a_silence_no_idle_connection_is_used() {
    let (objects, seen) = serve(&[(200, ""); 2]);
    objects.put("a", "x".into(), false).await.unwrap();
    let silent = std::future::pending::<Result<(), ObjectStoreError>>();
    objects
        .within(|| POOL_AGE_MIN.as_secs(), silent)
        .await
        .unwrap_err();
    objects.put("a", "x".into(), false).await.unwrap();
    assert_eq!(
        Vec::from_iter(seen.lock().unwrap().iter().map(|it| it.0)),
        [0, 1]
    );
}

#[tokio::test]
async fn a_client_reconnects_once_when_another_of_the_same_store_has() {
    let (objects, seen) = serve(&[(200, ""); 4]);
    objects.put("a", "x".into(), false).await.unwrap();
    for url in ["s3://journal", "s3://b", "s3://journal"] {
        let (store, url) = (Box::new(InMemory::new()), url.parse().unwrap());
        ObjectStoreBucket::new(
            store,
            ObjectStoreHttpConnector::default(),
            url,
            objects.report(),
        )
        .reconnect();
        tokio::time::sleep(POOL_AGE_MIN).await;
        objects.put("a", "x".into(), false).await.unwrap();
    }
    assert_eq!(
        Vec::from_iter(seen.lock().unwrap().iter().map(|it| it.0)),
        [0, 0, 1, 1]
    );
}

#[tokio::test]
async fn an_upload_arrives_whole_and_is_active_before_its_answer() {
    let (objects, seen) = serve(&[SILENCE]);
    let data = Bytes::from_iter((0..200_000_u32).map(|n| (n % 251) as u8));
    let request = async {
        let (path, began) = (Path::from("a"), Instant::now());
        let mut put = objects
            .store
            .put_opts(&path, data.clone().into(), PutMode::Create.into());
        while seen.lock().unwrap().is_empty() {
            tokio::time::timeout(Duration::from_millis(5), &mut put)
                .await
                .unwrap_err();
        }
        Ok(began.elapsed() > progress().silence())
    };
    assert_eq!(objects.within(|| 60, request).await, Ok(true));
    assert!(seen.lock().unwrap().pop().unwrap().2 == data);
}

#[tokio::test]
async fn an_active_request_outlasts_its_limit() {
    let request = async {
        for _ in 0..60 {
            progress().note();
            tokio::time::sleep(Duration::from_millis(25)).await;
        }
    };
    assert_eq!(
        unless_silent(|| Duration::from_secs(1), request).await,
        Ok(())
    );
}
