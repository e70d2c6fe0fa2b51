//! A minimal blocking STOMP 1.2 client for text bodies. Headers are not escaped.

use std::io::{BufRead, BufReader, Error, ErrorKind, Result, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use crate::wait::DEFAULT_TIMEOUT;

/// A received frame.
#[derive(Debug, Clone)]
pub struct Frame {
    pub command: String,
    pub headers: Vec<(String, String)>,
    pub body: String,
}

impl Frame {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }
}

/// A connection. Dropping it closes the socket without a DISCONNECT frame.
#[derive(Debug)]
pub struct Client(BufReader<TcpStream>);

impl Client {
    /// Connects as `guest`.
    pub fn connect(address: SocketAddr) -> Result<Self> {
        Self::connect_with_timeout(address, DEFAULT_TIMEOUT)
    }

    /// Connects as `guest`, waiting up to `timeout` for each frame.
    pub fn connect_with_timeout(address: SocketAddr, timeout: Duration) -> Result<Self> {
        Self::log_in(address, ("guest", "guest"), timeout)
    }

    /// Connects with a user name and a password.
    pub fn log_in(address: SocketAddr, login: (&str, &str), timeout: Duration) -> Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout))?;
        let mut client = Self(BufReader::new(stream));
        let headers = [("accept-version", "1.2"), ("login", login.0), ("passcode", login.1)];
        client.send("CONNECT", &headers, "")?;
        client.receive("CONNECTED")?;
        Ok(client)
    }

    pub fn send(&mut self, command: &str, headers: &[(&str, &str)], body: &str) -> Result<()> {
        let headers: Vec<_> =
            headers.iter().map(|(key, value)| format!("{key}:{value}\n")).collect();
        self.0.get_mut().write_all(format!("{command}\n{}\n{body}\0", headers.concat()).as_bytes())
    }

    /// Sends a frame and waits for its receipt, which must be the next frame.
    pub fn call(&mut self, command: &str, headers: &[(&str, &str)], body: &str) -> Result<()> {
        self.send(command, &[headers, &[("receipt", "1")]].concat(), body)?;
        self.receive("RECEIPT").map(drop)
    }

    /// Returns the next frame. Fails if its command is not `expected`, and with `UnexpectedEof`
    /// once the connection is closed.
    pub fn receive(&mut self, expected: &str) -> Result<Frame> {
        let mut bytes = Vec::new();
        self.0.read_until(0, &mut bytes)?;
        let text = String::from_utf8_lossy(&bytes);
        let text = text.trim_start().strip_suffix('\0').ok_or(ErrorKind::UnexpectedEof)?;
        let (head, body) = text.split_once("\n\n").ok_or(ErrorKind::InvalidData)?;
        let mut lines = head.lines();
        let command = lines.next().unwrap_or_default().to_owned();
        let headers = lines.filter_map(|line| line.split_once(':'));
        let headers = headers.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        let frame = Frame { command, headers, body: body.to_owned() };
        if frame.command != expected {
            return Err(Error::other(format!("expected {expected}, received {frame:?}")));
        }
        Ok(frame)
    }
}
