//! Preserves the case of header names in responses.
//!
//! Pulsar's admin client matches `X-Pulsar-PROPERTY` case-sensitively. hyper writes names in lower
//! case, unless the response carries the extension in which hyper records a request's spelling.
//! Only hyper can construct that extension. So hyper parses one request at startup, and the
//! extension is attached to every response that needs it.

use axum::body::Body;
use axum::http::{Extensions, Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use std::cell::RefCell;
use std::convert::Infallible;
use std::io::{self, Write};
use std::os::unix::net::UnixStream;

/// Returns response extensions that make hyper write these header names with their exact case.
///
/// # Errors
/// Fails if a socket pair cannot be created.
pub(super) async fn of(names: impl Iterator<Item = String>) -> io::Result<Extensions> {
    let (mut client, server) = UnixStream::pair()?;
    let headers: String = names.map(|name| format!("{name}: x\r\n")).collect();
    client.write_all(format!("GET / HTTP/1.1\r\n{headers}\r\n").as_bytes())?;
    server.set_nonblocking(true)?;
    let server = TokioIo::new(tokio::net::UnixStream::from_std(server)?);
    let kept = RefCell::new(Extensions::new());
    let service = service_fn(|request: Request<Incoming>| {
        kept.replace(request.extensions().clone());
        std::future::ready(Ok::<_, Infallible>(Response::new(Body::empty())))
    });
    // If this fails, the extension is missing and names are written in lower case.
    let _ = http1::Builder::new()
        .keep_alive(false)
        .preserve_header_case(true)
        .serve_connection(server, service)
        .await;
    Ok(kept.into_inner())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use axum::http::HeaderValue;
    use std::io::Read;

    #[tokio::test(flavor = "current_thread")]
    async fn headers_are_named_as_they_were_given() {
        let names = ["X-Some-NAME", "x-other"];
        let case = of(names.map(str::to_owned).into_iter()).await.unwrap();
        let (mut client, server) = UnixStream::pair().unwrap();
        client.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
        server.set_nonblocking(true).unwrap();
        let server = TokioIo::new(tokio::net::UnixStream::from_std(server).unwrap());
        let service = service_fn(|_: Request<Incoming>| {
            let mut response = Response::new(Body::empty());
            for name in ["x-some-name", "x-other", "x-third"] {
                let value = HeaderValue::from_static("1");
                response.headers_mut().insert(name, value);
            }
            response.extensions_mut().extend(case.clone());
            std::future::ready(Ok::<_, Infallible>(response))
        });
        let mut connection = http1::Builder::new();
        let connection = connection.keep_alive(false);
        connection.serve_connection(server, service).await.unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).unwrap();
        for line in ["X-Some-NAME: 1", "x-other: 1", "x-third: 1"] {
            assert!(answer.lines().any(|each| each == line), "{answer}");
        }
    }
}
