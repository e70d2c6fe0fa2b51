//! `check_port_connectivity`: opens a TCP connection to each listener of a node.
//! `migrate` probes the AMQP address of its source in the same way.

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use admin_api::body::cluster::{Listener, Overview};

use crate::client::node_name;
use crate::exit::{CommandError, Result};
use crate::run::CommandContext;

/// Connects to each listener, at `address` if that is given.
///
/// # Errors
/// The exit status is `Unavailable` if a connection fails or the node has no listeners.
pub(crate) fn check(cx: &mut CommandContext<'_>, address: Option<&str>) -> Result<()> {
    let overview: Overview = cx.client.get("overview")?;
    let node = node_name(&overview)?;
    let remote_host = cx.client.remote_host()?;
    let (mut ports, mut failures) = (Vec::new(), Vec::new());
    let listeners = overview.listeners.into_iter().flatten();
    for Listener { protocol, ip_address, port, .. } in listeners.filter(|it| it.node == node) {
        let host = address.unwrap_or_else(|| select_host(&ip_address, remote_host.as_deref()));
        if let Err(error) = connect(host, port, cx.arguments.request_timeout()) {
            failures.push(format!("failed to connect to {host} port {port} ({protocol}): {error}"));
        }
        ports.push(port.to_string());
    }
    if ports.is_empty() {
        return Err(CommandError::unavailable(format!("node {node} reports no listeners")));
    }
    if !failures.is_empty() {
        return Err(CommandError::unavailable(failures.join("\n")));
    }
    cx.print_result(&format!("connected to ports {} of node {node}", ports.join(", ")))
}

/// The host at which a listener that is bound to the address `bound` should be reachable.
fn select_host<'a>(bound: &'a str, remote_host: Option<&'a str>) -> &'a str {
    match (bound.parse::<IpAddr>(), remote_host) {
        (Ok(ip), Some(host)) if ip.is_unspecified() || ip.is_loopback() => host,
        // A dual-stack listener also accepts IPv4, and containers often lack the address ::1.
        (Ok(IpAddr::V6(ip)), None) if ip.is_unspecified() => "localhost",
        (Ok(ip), None) if ip.is_unspecified() => "127.0.0.1",
        _ => bound,
    }
}

/// Returns the payload of the first frame of an AMQP 0.9.1 server, up to 64 KiB.
pub(crate) fn read_connection_start(
    host: &str,
    port: u16,
    timeout: Duration,
) -> io::Result<Vec<u8>> {
    let mut stream = connect(host, port, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(b"AMQP\x00\x00\x09\x01")?;
    let mut header = [0_u8; 7];
    stream.read_exact(&mut header)?;
    // A method frame on channel 0.
    let [1, 0, 0, 0, 0, high, low] = header else {
        return Err(io::Error::other("the response is not AMQP 0.9.1"));
    };
    let mut payload = vec![0; usize::from(u16::from_be_bytes([high, low]))];
    stream.read_exact(&mut payload)?;
    Ok(payload)
}

pub(crate) fn connect(host: &str, port: u16, timeout: Duration) -> io::Result<TcpStream> {
    let mut last_error = io::Error::other("the host has no address");
    for address in (host, port).to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, timeout) {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}
