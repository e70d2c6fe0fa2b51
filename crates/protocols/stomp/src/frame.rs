//! The frame format.
//!
//! ```text
//!  COMMAND EOL (name:value EOL)* EOL body NUL EOL*
//! ```
//!
//! The body has `content-length` bytes or, without that header, ends at the first NUL.

use std::borrow::Cow;

use client_api::request::Error;
use connection_driver::protocol::Limits;
use model::refusal::{code, code_name};

/// Bounds the cost of looking up headers, which is linear.
const MAX_HEADERS: usize = 512;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Version {
    V1_0,
    V1_1,
    V1_2,
}

impl Version {
    pub(crate) const ALL: [Self; 3] = [Self::V1_0, Self::V1_1, Self::V1_2];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::V1_0 => "1.0",
            Self::V1_1 => "1.1",
            Self::V1_2 => "1.2",
        }
    }
}

/// The content of an `ERROR` frame.
#[derive(Debug)]
pub(crate) struct Failure {
    /// The `message` header.
    pub(crate) summary: Cow<'static, str>,
    pub(crate) detail: String,
    /// Whether the connection is closed. As in RabbitMQ, it survives a frame that is only invalid,
    /// because a relay may send the frames of many users over it.
    pub(crate) is_fatal: bool,
}

impl Failure {
    pub(crate) fn new(summary: impl Into<Cow<'static, str>>, detail: impl Into<String>) -> Self {
        Self { summary: summary.into(), detail: detail.into(), is_fatal: false }
    }

    pub(crate) fn fatal(summary: &'static str, detail: impl Into<String>) -> Self {
        Self { is_fatal: true, ..Self::new(summary, detail) }
    }

    pub(crate) fn invalid_header(name: &str, value: &str) -> Self {
        Self::new("Invalid header", format!("'{value}' is not a valid value of '{name}'.\n"))
    }
}

impl From<&Error> for Failure {
    fn from(error: &Error) -> Self {
        Self {
            summary: code_name(error.code).to_ascii_lowercase().into(),
            detail: error.to_string(),
            is_fatal: !matches!(error.code, code::NOT_FOUND..=code::PRECONDITION_FAILED),
        }
    }
}

fn malformed(detail: impl Into<String>) -> Failure {
    Failure::fatal("Bad frame", detail)
}

/// A frame from the client.
#[derive(Debug)]
pub(crate) struct Frame<'a> {
    pub(crate) command: &'a str,
    /// Of several headers with one name, only the first.
    pub(crate) headers: Vec<(Cow<'a, str>, Cow<'a, str>)>,
    pub(crate) body: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Parses the command and the headers.
    fn parse(head: &'a [u8], version: Version) -> Result<Self, Failure> {
        let head = str::from_utf8(head).map_err(|_| malformed("The headers are not UTF-8.\n"))?;
        let mut lines = head.lines();
        let command = lines.next().unwrap_or_default();
        let mut frame = Self { command, headers: Vec::new(), body: &[] };
        for (index, line) in lines.take_while(|line| !line.is_empty()).enumerate() {
            if index == MAX_HEADERS {
                return Err(malformed(format!(
                    "A frame may have at most {MAX_HEADERS} headers.\n"
                )));
            }
            let (name, value) =
                line.split_once(':').ok_or_else(|| malformed("A header has no colon.\n"))?;
            let name = unescape(name, version)?;
            if frame.header(&name).is_none() {
                frame.headers.push((name, unescape(value, version)?));
            }
        }
        Ok(frame)
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(other, _)| other == name).map(|(_, value)| &**value)
    }

    pub(crate) fn required(&self, name: &str) -> Result<&str, Failure> {
        self.header(name).ok_or_else(|| {
            Failure::new(
                format!("Missing {name}"),
                format!("\"{}\" must include a \"{name}\" header\n", self.command),
            )
        })
    }

    /// Parses a header that is a number or a boolean.
    pub(crate) fn value<T: std::str::FromStr>(&self, name: &str) -> Result<Option<T>, Failure> {
        let parse = |text: &str| {
            text.trim()
                .to_ascii_lowercase()
                .parse()
                .map_err(|_| Failure::invalid_header(name, text))
        };
        self.header(name).map(parse).transpose()
    }
}

fn unescape(text: &str, version: Version) -> Result<Cow<'_, str>, Failure> {
    if version == Version::V1_0 || !text.contains('\\') {
        return Ok(text.into());
    }
    let (mut unescaped, mut chars) = (String::with_capacity(text.len()), text.chars());
    while let Some(next) = chars.next() {
        unescaped.push(match (next == '\\').then(|| chars.next()) {
            None => next,
            Some(Some('n')) => '\n',
            Some(Some('r')) => '\r',
            Some(Some('c')) => ':',
            Some(Some('\\')) => '\\',
            Some(_) => return Err(malformed("A header has an undefined escape sequence.\n")),
        });
    }
    Ok(unescaped.into())
}

/// Finds the ends of frames. It remembers its progress, so a frame that arrives slowly still takes
/// linear time.
#[derive(Debug, Default)]
pub(crate) struct Decoder {
    /// The bytes that are known not to end the head or the body.
    searched: usize,
    /// Once the head is complete, its length and the `content-length`.
    head: Option<(usize, Option<usize>)>,
}

impl Decoder {
    /// The size that the incomplete frame has announced; 0 if it has not.
    pub(crate) fn announced_len(&self) -> usize {
        self.head.and_then(|(head_len, body_len)| Some(head_len + body_len? + 1)).unwrap_or(0)
    }

    /// Returns the frame at the start of `input` and its length, if it is complete. Before the
    /// login, which has no `version`, the whole frame is limited to the initial frame size.
    pub(crate) fn decode<'a>(
        &mut self,
        input: &'a [u8],
        version: Option<Version>,
        limits: &Limits,
    ) -> Result<Option<(Frame<'a>, usize)>, Failure> {
        let max_head =
            if version.is_some() { limits.frame_size } else { limits.initial_frame_size } as usize;
        let too_large = || malformed(format!("The frame is larger than {max_head} bytes.\n"));
        let parse = |head_len| Frame::parse(&input[..head_len], version.unwrap_or(Version::V1_0));
        let mut parsed = None;
        let (head_len, body_len) = if let Some(head) = self.head {
            head
        } else {
            let Some(head_len) = self.find_head(&input[..input.len().min(max_head)])? else {
                return if input.len() < max_head { Ok(None) } else { Err(too_large()) };
            };
            let frame = parsed.insert(parse(head_len)?);
            let body_len = frame.value("content-length").map_err(|it| malformed(it.detail))?;
            self.searched = head_len;
            (head_len, body_len)
        };
        let end = body_len.map(|len: usize| head_len.saturating_add(len)).or_else(|| {
            let start = std::mem::replace(&mut self.searched, input.len());
            memchr::memchr(0, &input[start..]).map(|offset| start + offset)
        });
        let known_len = end.unwrap_or(input.len());
        if version.is_none() && known_len >= max_head {
            return Err(too_large());
        }
        let size = limits.check_message_size((known_len - head_len) as u64);
        size.map_err(|error| Failure { is_fatal: true, ..Failure::from(&error) })?;
        self.head = Some((head_len, body_len));
        let Some(end) = end.filter(|end| *end < input.len()) else { return Ok(None) };
        if input[end] != 0 {
            return Err(malformed("The body does not end after content-length bytes.\n"));
        }
        *self = Self::default();
        let frame = parsed.map_or_else(|| parse(head_len), Ok)?;
        Ok(Some((Frame { body: &input[head_len..end], ..frame }, end + 1)))
    }

    /// Returns the length of the head with its empty line.
    fn find_head(&mut self, input: &[u8]) -> Result<Option<usize>, Failure> {
        let start = std::mem::replace(&mut self.searched, input.len());
        for end in memchr::memchr2_iter(b'\n', 0, &input[start..]).map(|offset| start + offset) {
            match input[..=end] {
                [.., 0] => return Err(malformed("The frame ends within its headers.\n")),
                [.., b'\n', b'\n'] | [.., b'\n', b'\r', b'\n'] => return Ok(Some(end + 1)),
                _ => {}
            }
        }
        Ok(None)
    }
}

/// The command and the headers of a frame to the client.
#[derive(Debug)]
pub(crate) struct Head {
    text: String,
    version: Version,
}

impl Head {
    pub(crate) fn new(command: &str, version: Version) -> Self {
        let mut text = String::with_capacity(256);
        text.extend([command, "\n"]);
        Self { text, version }
    }

    pub(crate) fn header(&mut self, name: &str, value: &str) -> &mut Self {
        self.push_escaped(name, true);
        self.text.push(':');
        self.push_escaped(value, self.version != Version::V1_0);
        self.text.push('\n');
        self
    }

    /// Version 1.0 has no escapes, but a line break must not start a header that a publisher chose.
    fn push_escaped(&mut self, text: &str, has_escapes: bool) {
        if !text.bytes().any(|byte| matches!(byte, b'\n' | b'\r' | b':' | b'\\' | 0)) {
            return self.text.push_str(text);
        }
        for next in text.chars() {
            match next {
                '\n' => self.text.push_str("\\n"),
                // Version 1.1 forbids this escape, but no colon can follow that would make a header.
                '\r' if self.version != Version::V1_1 => self.text.push_str("\\r"),
                ':' if has_escapes => self.text.push_str("\\c"),
                '\\' if has_escapes => self.text.push_str("\\\\"),
                '\0' => self.text.push(char::REPLACEMENT_CHARACTER),
                _ => self.text.push(next),
            }
        }
    }

    /// Ends the headers of a frame that has a body.
    pub(crate) fn before_body(&mut self, body_len: usize) -> &[u8] {
        self.header("content-length", &body_len.to_string()).text.push('\n');
        self.text.as_bytes()
    }

    /// Completes a frame. An empty `body` gets no `content-length`.
    pub(crate) fn finish(&mut self, body: &str) -> Vec<u8> {
        if body.is_empty() {
            self.text.push('\n');
        } else {
            self.before_body(body.len());
        }
        [self.text.as_bytes(), body.as_bytes(), TRAILER].concat()
    }
}

/// The end of a frame. Clients that read by lines need the line break.
pub(crate) const TRAILER: &[u8] = b"\0\n";
