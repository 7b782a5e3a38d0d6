//! The HTTP server. It has one thread, and answers one request per connection.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{future, io, thread};

use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::status::Status;
use crate::output::describe_error;

/// If a new connection exceeds this limit, the server closes the oldest connection of the host that has the most. Slow
/// clients can therefore neither lock out others nor use up the file descriptors.
const MAX_CONNECTIONS: usize = 16;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// The interval at which obsolete series are removed, even if nobody asks for the metrics.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);

const PLAIN_TEXT: &str = "text/plain; charset=utf-8";
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Answers requests until the process ends.
pub(super) fn start(listener: std::net::TcpListener, status: Arc<Status>) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let listener = {
        let _context = runtime.enter();
        TcpListener::from_std(listener)?
    };
    runtime.spawn(clean_up(Arc::clone(&status)));
    thread::Builder::new()
        .name("taffrail-http".to_owned())
        .spawn(move || runtime.block_on(accept(listener, status)))?;
    Ok(())
}

async fn clean_up(status: Arc<Status>) {
    loop {
        sleep(CLEANUP_INTERVAL).await;
        status.remove_obsolete_series();
    }
}

async fn accept(listener: TcpListener, status: Arc<Status>) {
    let mut connections: VecDeque<(IpAddr, JoinHandle<()>)> = VecDeque::new();
    loop {
        match listener.accept().await {
            Ok((socket, peer)) => {
                let task = tokio::spawn(serve(socket, Arc::clone(&status)));
                connections.push_back((peer.ip(), task));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept an HTTP connection");
                sleep(ACCEPT_BACKOFF).await;
            }
        }
        // Answer the requests that have arrived, so that a burst of fast clients does not reach the limit.
        tokio::task::yield_now().await;
        connections.retain(|(_, task)| !task.is_finished());
        if connections.len() > MAX_CONNECTIONS {
            close_oldest_of_busiest_host(&mut connections);
        }
    }
}

fn close_oldest_of_busiest_host(connections: &mut VecDeque<(IpAddr, JoinHandle<()>)>) {
    let count_from = |host: IpAddr| connections.iter().filter(|(other, _)| *other == host).count();
    let highest_count = connections.iter().map(|(host, _)| count_from(*host)).max().unwrap_or(0);
    let Some(oldest) = connections.iter().position(|(host, _)| count_from(*host) == highest_count) else { return };
    let (_, task) = connections.remove(oldest).expect("the position is in range");
    task.abort();
}

async fn serve(socket: TcpStream, status: Arc<Status>) {
    let service = service_fn(|request| future::ready(respond(&request, &status)));
    let connection =
        http1::Builder::new().keep_alive(false).half_close(true).serve_connection(TokioIo::new(socket), service);
    match timeout(CONNECTION_TIMEOUT, connection).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "an HTTP connection failed"),
        Err(_) => tracing::debug!("an HTTP connection timed out"),
    }
}

fn respond(request: &Request<Incoming>, status: &Status) -> hyper::http::Result<Response<String>> {
    let text = |code, body| Response::builder().status(code).header(CONTENT_TYPE, PLAIN_TEXT).body(body);
    match request.uri().path() {
        "/metrics" => Response::builder().header(CONTENT_TYPE, PROMETHEUS_TEXT).body(status.render_metrics()),
        "/ready" => match status.check_ready() {
            Ok(()) => text(StatusCode::OK, "ready\n".to_owned()),
            Err(reason) => text(StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {}\n", describe_error(&*reason))),
        },
        _ => text(StatusCode::NOT_FOUND, "not found; use /metrics or /ready\n".to_owned()),
    }
}
