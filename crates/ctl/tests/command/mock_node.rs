//! A mock HTTP API.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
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
        Self { port, server: std::thread::spawn(move || serve(&listener, responses)) }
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

fn serve(listener: &TcpListener, responses: Vec<CannedResponse>) -> Vec<String> {
    let mut requests = Vec::new();
    for (status, body) in responses {
        let (mut stream, _) = listener.accept().expect("a connection");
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
fn read_request(stream: &mut TcpStream) -> Option<String> {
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
