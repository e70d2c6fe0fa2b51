//! Trusted proxies and the PROXY protocol, versions 1 and 2.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use proxy_header::{ParseConfig, ProxiedAddress, ProxyHeader};
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _};

/// Maximum size of a PROXY header with its extensions, in bytes.
const MAX_HEADER_BYTES: usize = 4096;

/// The addresses that may report a client's address. Empty by default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TrustedProxies(Arc<[IpNet]>);

impl TrustedProxies {
    /// Parses IP addresses and CIDR ranges.
    ///
    /// # Errors
    /// Returns the first entry that is neither.
    pub fn parse(entries: &[impl AsRef<str>]) -> Result<Self, String> {
        let mut ranges = Vec::new();
        for entry in entries {
            let entry = entry.as_ref();
            ranges.push(match entry.parse::<IpAddr>() {
                Ok(address) => IpNet::from(address.to_canonical()),
                Err(_) => entry.parse::<IpNet>().map_err(|_| entry.to_owned())?,
            });
        }
        Ok(Self(ranges.into()))
    }

    /// An IPv4-mapped address counts as its IPv4 address.
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.0.iter().any(|range| range.contains(&address))
    }
}

/// Consumes a PROXY header and nothing after it. Returns `None` for a header without addresses
/// (`LOCAL` or `UNKNOWN`), which proxies send for their own connections.
pub(crate) async fn read_header(
    stream: &mut (impl AsyncBufRead + Unpin),
) -> io::Result<Option<ProxiedAddress>> {
    let mut received = Vec::new();
    while received.len() < MAX_HEADER_BYTES {
        let consumed = received.len();
        received.extend_from_slice(stream.fill_buf().await?);
        if received.len() == consumed {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        match ProxyHeader::parse(&received, ParseConfig::default()) {
            Ok((header, length)) => {
                stream.consume(length.saturating_sub(consumed));
                return Ok(header.proxied_address().cloned());
            }
            Err(proxy_header::Error::BufferTooShort) => stream.consume(received.len() - consumed),
            Err(_) => break,
        }
    }
    Err(io::Error::new(io::ErrorKind::InvalidData, "missing or invalid PROXY header"))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, BufReader};

    use super::*;

    fn version_2(command: u8, family: u8, payload: &[u8]) -> Vec<u8> {
        let length = u16::try_from(payload.len()).unwrap().to_be_bytes();
        [&b"\r\n\r\n\0\r\nQUIT\n"[..], &[command, family], &length, payload].concat()
    }

    #[test]
    fn addresses_and_ranges_are_trusted() {
        let trusted = TrustedProxies::parse(&["10.0.0.0/8", "192.0.2.1", "fd00::/8"]).unwrap();
        for address in ["10.1.2.3", "192.0.2.1", "::ffff:192.0.2.1", "fd00::1"] {
            assert!(trusted.contains(address.parse().unwrap()), "{address}");
        }
        for address in ["11.0.0.1", "192.0.2.2", "127.0.0.1", "::1"] {
            assert!(!trusted.contains(address.parse().unwrap()), "{address}");
        }
        assert_eq!(TrustedProxies::parse(&["::1", "proxy"]), Err("proxy".to_owned()));
    }

    #[tokio::test]
    async fn only_the_header_is_consumed_however_it_is_split() {
        let with_extension = [192, 0, 2, 7, 10, 0, 0, 1, 0, 9, 0, 1, 4, 0, 1, 0];
        for (header, source) in [
            (b"PROXY TCP4 192.0.2.7 10.0.0.1 9 1\r\n".to_vec(), Some("192.0.2.7:9")),
            (b"PROXY TCP6 fd00::7 ::1 9 1\r\n".to_vec(), Some("[fd00::7]:9")),
            (b"PROXY UNKNOWN\r\n".to_vec(), None),
            (version_2(0x21, 0x11, &with_extension), Some("192.0.2.7:9")),
            (version_2(0x20, 0x11, &with_extension), None),
            (version_2(0x20, 0, &[]), None),
        ] {
            let input = [&header[..], &b"AMQP"[..]].concat();
            for capacity in 1..=input.len() {
                let mut stream = BufReader::with_capacity(capacity, &input[..]);
                let found = read_header(&mut stream).await.unwrap();
                assert_eq!(found.map(|found| found.source.to_string()).as_deref(), source);
                let mut rest = String::new();
                stream.read_to_string(&mut rest).await.unwrap();
                assert_eq!(rest, "AMQP");
            }
        }
    }

    #[tokio::test]
    async fn missing_malformed_and_oversized_headers_are_refused() {
        for input in [
            b"AMQP\0\0\x09\x01".to_vec(),
            b"POST /api/login HTTP/1.1\r\n".to_vec(),
            b"PROXY TCP4 host 10.0.0.1 9 1\r\n".to_vec(),
            version_2(0x20, 0, &vec![0; 2 * MAX_HEADER_BYTES]),
        ] {
            let mut stream = BufReader::with_capacity(64, &input[..]);
            let error = read_header(&mut stream).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        }
    }
}
