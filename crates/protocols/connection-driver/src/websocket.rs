//! The server side of WebSocket (RFC 6455).
//!
//! Input is unmasked as it arrives and passed on as a byte stream, so a large message is covered by
//! the same memory reservation as over TCP. The [`Outbox`] frames the output.

use std::io::{self, Cursor};
use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::{Buf, BufMut, BytesMut};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{Control, Data, OpCode};

use crate::linger;
use crate::outbox::Outbox;

/// Maximum size of the upgrade request. Browsers send all cookies of the host.
const MAX_REQUEST_BYTES: usize = 16 << 10;
const MAX_HEADERS: usize = 100;
const MAX_CONTROL_BYTES: u64 = 125;
const MAX_UNREAD_PONG_BYTES: u64 = 16 << 10;
const KEY_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
pub(crate) const NORMAL_CLOSURE: u16 = 1000;
const PROTOCOL_ERROR: u16 = 1002;
const UNSUPPORTED_DATA: u16 = 1003;

/// How a protocol uses WebSocket.
#[derive(Debug, Clone, Copy)]
pub struct Subprotocol {
    /// The accepted values of `Sec-WebSocket-Protocol`, in order of preference.
    pub names: &'static [&'static str],
    /// Whether the client must offer one of them.
    pub is_required: bool,
    /// Whether text messages are accepted, and sent where the content is UTF-8.
    pub allows_text: bool,
}

/// The settings of a WebSocket listener.
#[derive(Debug, Clone)]
pub struct WebSocketConfig {
    pub subprotocol: Subprotocol,
    /// The path of the endpoint, such as `/ws`.
    pub path: String,
    /// If not empty, the only origins whose pages may connect. They are trusted like local pages.
    pub allow_origins: Vec<String>,
}

/// The decoder of an upgraded connection.
#[derive(Debug)]
pub struct WebSocket {
    pub(crate) allows_text: bool,
    /// Whether the client is a page of a site that the operator has not listed. Its requests come
    /// from the visitor's address and with the visitor's certificate, but not from the visitor.
    pub is_cross_site: bool,
    /// Bytes that were read and not decoded yet.
    pub(crate) raw: BytesMut,
    /// The rest of the current data frame: its length, and its mask rotated to the next byte.
    remaining: u64,
    mask: [u8; 4],
    is_fragmented: bool,
}

/// The status line of a refused upgrade, and an explanation.
type Rejection = (&'static str, &'static str);

impl WebSocketConfig {
    /// Performs the opening handshake.
    ///
    /// # Errors
    /// Fails with `InvalidInput` after responding to a request that is refused.
    pub async fn accept<S>(&self, stream: &mut S) -> io::Result<WebSocket>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let mut raw = BytesMut::with_capacity(1024);
        let (status, reason) = loop {
            if stream.read_buf(&mut raw).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            match self.respond(&mut raw) {
                Ok(None) => {}
                Ok(Some((response, websocket))) => {
                    stream.write_all(response.as_bytes()).await?;
                    stream.flush().await?;
                    return Ok(websocket);
                }
                Err(rejection) => break rejection,
            }
        };
        let response = format!(
            "HTTP/1.1 {status}\r\nConnection: close\r\nSec-WebSocket-Version: 13\r\n\
             Content-Type: text/plain\r\nContent-Length: {}\r\n\r\n{reason}",
            reason.len()
        );
        stream.write_all(response.as_bytes()).await?;
        linger::shut_down(stream).await;
        Err(io::Error::new(io::ErrorKind::InvalidInput, reason))
    }

    /// Answers the upgrade request at the start of `raw`, if that is complete.
    fn respond(&self, raw: &mut BytesMut) -> Result<Option<(String, WebSocket)>, Rejection> {
        const BAD_REQUEST: &str = "400 Bad Request";
        let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
        let mut request = httparse::Request::new(&mut headers);
        let length = match request.parse(raw) {
            Ok(httparse::Status::Complete(length)) => length,
            Ok(httparse::Status::Partial) if raw.len() < MAX_REQUEST_BYTES => return Ok(None),
            _ => return Err((BAD_REQUEST, "expected a WebSocket handshake of at most 16 KiB")),
        };
        let values = |name: &'static str| {
            let named = request.headers.iter().filter(move |it| it.name.eq_ignore_ascii_case(name));
            named.map(|header| str::from_utf8(header.value).unwrap_or_default())
        };
        let lists = |name, token: &str| {
            values(name)
                .flat_map(|it| it.split(','))
                .any(|it| it.trim().eq_ignore_ascii_case(token))
        };
        if request.path.and_then(|path| path.split('?').next()) != Some(&self.path) {
            return Err(("404 Not Found", "there is no WebSocket endpoint at this path"));
        }
        let is_upgrade = (request.method, request.version) == (Some("GET"), Some(1))
            && lists("connection", "upgrade")
            && lists("upgrade", "websocket")
            && lists("sec-websocket-version", "13");
        let Some(key) = values("sec-websocket-key").next().filter(|_| is_upgrade) else {
            return Err(("426 Upgrade Required", "this endpoint serves only WebSocket version 13"));
        };
        let is_listed = |origin: &str| self.allow_origins.iter().any(|listed| listed == origin);
        if !self.allow_origins.is_empty() && !values("origin").all(is_listed) {
            return Err(("403 Forbidden", "the origin of the page is not in allow_origins"));
        }
        let is_cross_site = !values("origin").all(|origin| is_listed(origin) || is_local(origin));
        let Subprotocol { names, is_required, allows_text } = self.subprotocol;
        let protocol = match names.iter().find(|name| lists("sec-websocket-protocol", name)) {
            Some(name) => format!("Sec-WebSocket-Protocol: {name}\r\n"),
            None if is_required => {
                return Err((BAD_REQUEST, "no supported subprotocol is offered"));
            }
            None => String::new(),
        };
        let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, format!("{key}{KEY_SUFFIX}").as_bytes());
        let response = format!(
            "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
             Sec-WebSocket-Accept: {}\r\n{protocol}\r\n",
            BASE64.encode(hash)
        );
        let (raw, remaining, mask) = (raw.split_off(length), 0, [0; 4]);
        let websocket =
            WebSocket { allows_text, is_cross_site, raw, remaining, mask, is_fragmented: false };
        Ok(Some((response, websocket)))
    }
}

/// Whether the host of an origin is a loopback address or `localhost`.
fn is_local(origin: &str) -> bool {
    let Some((_, authority)) = origin.split_once("://") else { return false };
    let host = match authority.strip_prefix('[') {
        Some(bracketed) => bracketed.split(']').next(),
        None => authority.split(':').next(),
    };
    host.is_some_and(|host| {
        host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    })
}

/// Why a WebSocket delivers no more input.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Closure {
    /// The status code to send.
    pub(crate) code: u16,
    /// `None` if the client has sent a close frame.
    pub(crate) error: Option<&'static str>,
}

impl WebSocket {
    /// Moves the payload in `raw` to `input`, and answers pings.
    pub(crate) fn decode(
        &mut self,
        input: &mut BytesMut,
        outbox: &mut Outbox,
    ) -> Result<(), Closure> {
        let invalid = Closure { code: PROTOCOL_ERROR, error: Some("invalid WebSocket frame") };
        loop {
            let count = self.raw.len().min(usize::try_from(self.remaining).unwrap_or(usize::MAX));
            unmask(&mut self.raw[..count], &mut self.mask);
            input.extend_from_slice(&self.raw[..count]);
            self.raw.advance(count);
            self.remaining -= count as u64;
            let mut cursor = Cursor::new(&self.raw[..]);
            let Some((header, length)) = FrameHeader::parse(&mut cursor).map_err(|_| invalid)?
            else {
                return Ok(());
            };
            let header_len = self.raw.len() - cursor.remaining();
            let has_extension = header.rsv1 || header.rsv2 || header.rsv3;
            let mut mask = header.mask.filter(|_| !has_extension).ok_or(invalid)?;
            match header.opcode {
                OpCode::Data(Data::Text) if !self.allows_text => {
                    let error = Some("the protocol needs binary WebSocket messages");
                    return Err(Closure { code: UNSUPPORTED_DATA, error });
                }
                OpCode::Data(data) if (data == Data::Continue) == self.is_fragmented => {
                    (self.remaining, self.mask, self.is_fragmented) =
                        (length, mask, !header.is_final);
                    self.raw.advance(header_len);
                }
                OpCode::Control(control) if header.is_final && length <= MAX_CONTROL_BYTES => {
                    let end = header_len + usize::try_from(length).unwrap_or_default();
                    let Some(payload) = self.raw.get_mut(header_len..end) else { return Ok(()) };
                    unmask(payload, &mut mask);
                    match control {
                        Control::Close => {
                            return Err(Closure { code: NORMAL_CLOSURE, error: None });
                        }
                        // A client that does not read cannot expect an answer.
                        Control::Ping if outbox.unmarked_len() < MAX_UNREAD_PONG_BYTES => {
                            write_control(outbox, Control::Pong, payload);
                        }
                        _ => {}
                    }
                    self.raw.advance(end);
                }
                _ => return Err(invalid),
            }
        }
    }
}

fn unmask(payload: &mut [u8], mask: &mut [u8; 4]) {
    let (words, rest) = payload.as_chunks_mut::<4>();
    for word in words {
        *word = (u32::from_ne_bytes(*word) ^ u32::from_ne_bytes(*mask)).to_ne_bytes();
    }
    rest.iter_mut().zip(*mask).for_each(|(byte, key)| *byte ^= key);
    mask.rotate_left(rest.len());
}

/// Writes the header of a message of `length` bytes.
pub(crate) fn write_header(out: &mut BytesMut, is_text: bool, length: usize) {
    write_frame_header(out, OpCode::Data(if is_text { Data::Text } else { Data::Binary }), length);
}

pub(crate) fn write_close(outbox: &mut Outbox, code: u16) {
    write_control(outbox, Control::Close, &code.to_be_bytes());
}

fn write_control(outbox: &mut Outbox, control: Control, payload: &[u8]) {
    let out = outbox.buffer().tail();
    write_frame_header(out, OpCode::Control(control), payload.len());
    out.extend_from_slice(payload);
}

fn write_frame_header(out: &mut BytesMut, opcode: OpCode, length: usize) {
    let header = FrameHeader { opcode, ..FrameHeader::default() };
    header.format(length as u64, &mut out.writer()).expect("writing to memory does not fail");
}
