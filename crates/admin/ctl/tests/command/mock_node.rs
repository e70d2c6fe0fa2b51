//! A mock HTTP API.

use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::net::UnixListener;
use std::sync::mpsc;

/// A status and a body.
pub(crate) type CannedResponse = (u16, &'static str);

/// Serves canned responses in order and records the requests.
///
/// It listens until the process exits, so that its port never passes to another test.
pub(crate) struct MockNode {
    url: String,
    requests: mpsc::Receiver<String>,
}

impl MockNode {
    /// Listens on a free port.
    pub(crate) fn start(responses: Vec<CannedResponse>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let url = format!("http://{}", listener.local_addr().expect("a bound listener"));
        let requests = serve(move || listener.accept().expect("a connection").0, responses);
        Self { url, requests }
    }

    pub(crate) fn url(&self) -> String {
        self.url.clone()
    }

    /// Returns the answered requests as `METHOD PATH BODY`.
    pub(crate) fn into_requests(self) -> Vec<String> {
        self.requests.try_iter().collect()
    }
}

/// Serves `responses` on a Unix socket, and returns the answered requests.
pub(crate) fn serve_socket(
    listener: UnixListener,
    responses: Vec<CannedResponse>,
) -> mpsc::Receiver<String> {
    serve(move || listener.accept().expect("a connection").0, responses)
}

/// A connection without a request consumes no response. After the last response, each connection
/// is closed unanswered.
fn serve<S: Read + Write>(
    accept: impl Fn() -> S + Send + 'static,
    responses: Vec<CannedResponse>,
) -> mpsc::Receiver<String> {
    let (answered, requests) = mpsc::channel();
    let mut responses = responses.into_iter();
    std::thread::spawn(move || {
        loop {
            let mut stream = accept();
            let Some(request) = read_request(&mut stream) else { continue };
            let Some((status, body)) = responses.next() else { continue };
            // The test may not want the requests, and the command may not read the response.
            drop(answered.send(request));
            let headers = format!("content-length: {}\r\nconnection: close", body.len());
            drop(write!(stream, "HTTP/1.1 {status} x\r\n{headers}\r\n\r\n{body}"));
        }
    });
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

#[test]
fn connection_without_a_request_consumes_no_response() {
    let node = MockNode::start(vec![(200, "{}")]);
    drop(std::net::TcpStream::connect(node.url().trim_start_matches("http://")).unwrap());
    let (code, _, err) =
        crate::run_process(crate::binary().args(["--url", &node.url(), "ping"]), "");
    assert_eq!((code, node.into_requests().len()), (0, 1), "{err}");
}
