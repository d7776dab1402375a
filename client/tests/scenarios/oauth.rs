//! Tests of how the failures of an OAuth 2.0 issuer are classified. They need no broker.

use crate::harness::run_alone;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use vela_client::auth::OAuth2;
use vela_client::{AuthProvider, Error};

/// Returns the error for an issuer that responds with `status`, or hangs up without one.
async fn error_of(status: Option<u16>) -> Error {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        while stream.read_line(&mut String::new()).await.unwrap() > 2 {}
        if let Some(status) = status {
            let response = format!("HTTP/1.1 {status} No\r\nContent-Length: 0\r\n\r\n");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    OAuth2::new(&url, "id", "secret").data().await.unwrap_err()
}

#[test]
fn an_outage_of_the_issuer_is_retriable_and_a_refusal_is_not() {
    run_alone(async {
        for status in [None, Some(429), Some(503)] {
            let error = error_of(status).await;
            assert!(matches!(error, Error::Connection(_)), "{error}");
        }
        for status in [401, 404] {
            let error = error_of(Some(status)).await;
            assert!(matches!(error, Error::Authentication(_)), "{error}");
        }
    });
}
