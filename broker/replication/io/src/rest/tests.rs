use super::*;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinHandle;
use vela_config::Settings;

/// Starts a mock server that sends each of `answers` in response to one request with the expected
/// token. Its task returns `METHOD PATH BODY` of each request.
async fn server(answers: &[(&str, &str)]) -> (String, JoinHandle<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let whole =
        |(head, body): &(&str, &str)| format!("HTTP/1.1 {head}\r\nconnection: close\r\n\r\n{body}");
    let answers: Vec<_> = answers.iter().map(whole).collect();
    let serving = async move {
        let mut requests = Vec::new();
        for answer in answers {
            let mut socket = BufReader::new(listener.accept().await.unwrap().0);
            let mut head = String::new();
            while socket.read_line(&mut head).await.unwrap() > 2 {}
            assert!(head.contains("authorization: Bearer abc\r\n"), "{head}");
            let length = head
                .lines()
                .find_map(|line| line.strip_prefix("content-length: "));
            let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
            socket.read_exact(&mut body).await.unwrap();
            requests.push(
                head.split_once("HTTP/").unwrap().0.to_owned() + str::from_utf8(&body).unwrap(),
            );
            socket.write_all(answer.as_bytes()).await.unwrap();
        }
        requests
    };
    (url, tokio::spawn(serving))
}

fn cluster(url: &str) -> RemoteClusterClient {
    let record = json!({"serviceUrl": url, "authenticationPlugin": "token", "authenticationParameters": "abc"});
    RemoteClusterClient::new("b", record.as_object().unwrap(), &Settings::default()).unwrap()
}

#[tokio::test]
async fn a_call_passes_a_dead_address_and_follows_a_redirect_with_its_body() {
    let dead = TcpSocket::new_v4().unwrap();
    dead.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let (owner, at_owner) = server(&[("409 ", r#"{"reason":"it\nexists"}"#)]).await;
    let (first, at_first) = server(&[(&format!("307 \r\nlocation: {owner}/y"), "")]).await;
    let cluster = cluster(&format!(
        "http://{},{first}/prefix/",
        dead.local_addr().unwrap()
    ));
    let answer = cluster.call(Method::PUT, "/x?a=b", Some(&json!(3))).await;
    assert_eq!(answer.unwrap().refusal(), "409 Conflict: it exists");
    assert_eq!(at_first.await.unwrap(), ["PUT /prefix/x?a=b 3"]);
    assert_eq!(at_owner.await.unwrap(), ["PUT /y 3"]);
}

#[test]
fn a_redirect_never_leaves_tls() {
    let follows = |from: &str, to| {
        redirected(&from.parse().unwrap(), Some(&HeaderValue::from_static(to))).is_ok()
    };
    assert!(follows("https://a", "https://b") && follows("http://a", "https://b"));
    assert!(!follows("https://a", "http://a") && !follows("https://a", "HTTP://b"));
}

#[tokio::test]
async fn long_answers_endless_redirects_and_dots_fail_a_call() {
    let long = "x".repeat(ANSWER_MAX + 1);
    let dense = format!("[{}0]", r#"{"":0},"#.repeat(10_000));
    for (path, answers, reason) in [
        ("/x", vec![("200 ", dense.as_str())], "more than 4 MiB"),
        ("/x", vec![("200 ", long.as_str())], "longer than 256 KiB"),
        (
            "/x",
            vec![("307 \r\nlocation: /x", ""); REDIRECTS + 1],
            "more than 10 times",
        ),
        ("/x/../y", vec![], "cannot be part of a URL"),
    ] {
        let (url, _) = server(&answers).await;
        let error = cluster(&url)
            .call(Method::GET, path, None)
            .await
            .unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
}

#[tokio::test]
async fn a_topic_is_created_or_grown_only_if_it_is_of_the_same_kind() {
    let [plain, one, two] = [
        r#"{"partitions":0}"#,
        r#"{"partitions":1}"#,
        r#"{"partitions":2}"#,
    ]
    .map(|it| ("200 ", it));
    let [missing, done, exists, forbidden] = ["404 ", "204 ", "409 ", "403 "].map(|it| (it, ""));
    let create = "PUT T/partitions?createLocalTopicOnly=true 2";
    let grow = "POST T/partitions?updateLocalTopicOnly=true&force=false 2";
    for (here, may_create, answers, change, outcome) in [
        (0, true, vec![plain], "", "Ok"),
        (1, true, vec![two], "", "Ok"),
        (0, true, vec![missing, done], "PUT T {}", "Ok"),
        (2, true, vec![missing, exists, two], create, "Ok"),
        (2, true, vec![one, done, two], grow, "Ok"),
        (
            2,
            true,
            vec![missing, done, one],
            create,
            "has 1 partition on cluster b",
        ),
        (
            2,
            true,
            vec![missing, forbidden, missing],
            create,
            "403 Forbidden",
        ),
        (2, true, vec![plain], "", "is not partitioned on cluster b"),
        (0, true, vec![two], "", "is not partitioned here"),
        (0, false, vec![missing], "", "does not exist on cluster b"),
    ] {
        let (url, requests) = server(&answers).await;
        let result = cluster(&url)
            .ensure_topic("persistent://t/n/a +?%", here, may_create)
            .await;
        assert!(format!("{result:?}").contains(outcome), "{result:?}");
        let requests = requests
            .await
            .unwrap()
            .concat()
            .replace("/admin/v2/persistent/t/n/a%20%2B%3F%25", "T");
        assert_eq!(requests.replace("GET T/partitions ", ""), change);
    }
}
