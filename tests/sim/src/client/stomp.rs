//! A STOMP 1.2 connection. Callers apply their own timeouts.

use anyhow::{Result, ensure};
use runtime::net::TcpStream;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use crate::network::address;

pub(crate) struct Client(BufReader<TcpStream>);

pub(crate) struct Frame {
    /// The command and the headers.
    head: String,
    pub(crate) body: Vec<u8>,
}

impl Frame {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
    }
}

impl Client {
    pub(crate) async fn connect(node: usize) -> Result<Self> {
        let stream = TcpStream::connect(&address(node, super::STOMP_PORT).to_string()).await?;
        let mut client = Self(BufReader::new(stream));
        client.send("CONNECT\naccept-version:1.2\nlogin:guest\npasscode:guest", &[]).await?;
        client.receive("CONNECTED").await?;
        Ok(client)
    }

    /// `head` has the command and the headers, without a final line break.
    pub(crate) async fn send(&mut self, head: &str, body: &[u8]) -> Result<()> {
        let head = format!("{head}\ncontent-length:{}\n\n", body.len());
        Ok(self.0.write_all(&[head.as_bytes(), body, &[0]].concat()).await?)
    }

    /// Returns the next frame, which must have `command`. Fails on an `ERROR`.
    pub(crate) async fn receive(&mut self, command: &str) -> Result<Frame> {
        let mut frame = Frame { head: String::new(), body: Vec::new() };
        while !frame.head.ends_with("\n\n") {
            ensure!(self.0.read_line(&mut frame.head).await? > 0, "the connection was closed");
            // A line break between frames is a heartbeat.
            if frame.head == "\n" {
                frame.head.clear();
            }
        }
        let length = frame.header("content-length").map_or(0, |it| it.parse().expect("a length"));
        frame.body.resize(length, 0);
        self.0.read_exact(&mut frame.body).await?;
        assert_eq!(self.0.read_u8().await?, 0, "a frame does not end after its body");
        ensure!(!frame.head.starts_with("ERROR"), "{}", String::from_utf8_lossy(&frame.body));
        assert_eq!(frame.head.lines().next(), Some(command), "unexpected frame");
        Ok(frame)
    }
}
