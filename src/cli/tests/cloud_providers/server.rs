//! An HTTP server on loopback that gives prepared responses.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

/// Makes the server close the connection without a response.
pub(crate) const DISCONNECT: &str = "disconnect";

pub(crate) struct FakeServer {
    address: SocketAddr,
    requests: Receiver<String>,
}

impl FakeServer {
    /// Answers one request with each response, and then repeats the last one. Connections stay open, so an incomplete
    /// response makes the client wait.
    pub(crate) fn start(responses: &[&str]) -> Self {
        Self::with_delay(responses, Duration::ZERO)
    }

    /// Like [`Self::start`], but waits before each response.
    pub(crate) fn with_delay(responses: &[&str], delay: Duration) -> Self {
        let responses: Vec<_> = responses.iter().map(ToString::to_string).collect();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let (sender, requests) = mpsc::channel();
        thread::spawn(move || {
            let mut open = Vec::new();
            for (number, socket) in listener.incoming().enumerate() {
                let mut socket = socket.unwrap();
                let Ok(()) = sender.send(read_request(&socket)) else { return };
                let response = &responses[number.min(responses.len() - 1)];
                thread::sleep(delay);
                if response != DISCONNECT {
                    let _ = socket.write_all(response.as_bytes()); // the client may have timed out
                    open.push(socket);
                }
            }
        });
        Self { address, requests }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns the first line and the headers of each request since the last call.
    pub(crate) fn requests(&self) -> Vec<String> {
        self.requests.try_iter().collect()
    }
}

impl Drop for FakeServer {
    fn drop(&mut self) {
        // The thread ends at the first connection after its channel has closed.
        self.requests = mpsc::channel().1;
        let _ = TcpStream::connect(self.address);
    }
}

pub(crate) fn response(status: u16, headers: &[&str], body: &str) -> String {
    let start = format!("HTTP/1.1 {status} Status\r\nconnection: close\r\ncontent-length: {}", body.len());
    let modified = "last-modified: Tue, 14 Nov 2023 22:13:20 GMT";
    [&[&start, modified], headers, &["", body]].concat().join("\r\n")
}

/// Returns an error that echoes credentials, as those of S3 do.
pub(crate) fn error_response(status: u16, code: &str) -> String {
    let details =
        "<AWSAccessKeyId>secret-id</AWSAccessKeyId><StringToSign>secret</StringToSign><RequestId>7</RequestId>";
    response(status, &[], &format!("<Error><Code>{code}</Code><Message>secret-token</Message>{details}</Error>"))
}

fn read_request(socket: &TcpStream) -> String {
    let mut reader = BufReader::new(socket);
    let head: Vec<_> = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    if let Some(len) = head.iter().find_map(|line| line.strip_prefix("content-length: ")) {
        let _ = io::copy(&mut reader.take(len.parse().unwrap()), &mut io::sink()); // the client may have timed out
    }
    head.join("\n")
}
