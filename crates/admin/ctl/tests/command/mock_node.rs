//! A mock HTTP API.

use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixListener;
use std::thread::JoinHandle;

/// A status and a body.
pub(crate) type CannedResponse = (u16, &'static str);

/// Serves canned responses in order and records the requests.
pub(crate) struct MockNode {
    port: u16,
    server: JoinHandle<Vec<String>>,
}

impl MockNode {
    /// Listens on a free port.
    pub(crate) fn start(responses: Vec<CannedResponse>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = listener.local_addr().expect("a bound listener").port();
        let accept = move || listener.accept().expect("a connection").0;
        Self { port, server: std::thread::spawn(move || serve(accept, responses)) }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Stops the server and returns the received requests as `METHOD PATH BODY`.
    pub(crate) fn into_requests(self) -> Vec<String> {
        // Unblocks `accept` if there are unused responses.
        drop(TcpStream::connect(("127.0.0.1", self.port)));
        self.server.join().expect("mock node panicked")
    }
}

/// Serves all `responses` on a Unix socket. The thread returns the requests.
pub(crate) fn serve_socket(
    listener: UnixListener,
    responses: Vec<CannedResponse>,
) -> JoinHandle<Vec<String>> {
    std::thread::spawn(move || {
        // The first connection only tests whether the socket is usable.
        drop(listener.accept());
        serve(|| listener.accept().expect("a connection").0, responses)
    })
}

fn serve<S: Read + Write>(accept: impl Fn() -> S, responses: Vec<CannedResponse>) -> Vec<String> {
    let mut requests = Vec::new();
    for (status, body) in responses {
        let mut stream = accept();
        let Some(request) = read_request(&mut stream) else { return requests };
        requests.push(request);
        let length = body.len();
        write!(
            stream,
            "HTTP/1.1 {status} x\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}"
        )
        .expect("write response");
    }
    requests
}

/// Returns `None` if the connection closes before a complete request.
fn read_request(stream: &mut impl Read) -> Option<String> {
    let mut reader = BufReader::new(stream);
    let mut request_line = String::new();
    reader.read_line(&mut request_line).ok().filter(|length| *length > 0)?;
    let mut length = 0;
    loop {
        let mut line = String::new();
        reader.read_line(&mut line).ok()?;
        let line = line.trim().to_ascii_lowercase();
        if line.is_empty() {
            break;
        }
        if let Some(value) = line.strip_prefix("content-length:") {
            length = value.trim().parse().ok()?;
        }
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).ok()?;
    let request = request_line.trim().trim_end_matches(" HTTP/1.1");
    let body = String::from_utf8(body).ok()?;
    Some(format!("{request} {body}").trim_end().to_owned())
}
