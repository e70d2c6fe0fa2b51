//! Message properties, deliveries and returned messages.

use crate::codec::{Malformed, Reader, Table, Value, Writer};

/// The fourteen properties of a message.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Properties {
    pub content_type: Option<String>,
    pub content_encoding: Option<String>,
    pub headers: Option<Table>,
    /// 1 transient, 2 persistent.
    pub delivery_mode: Option<u8>,
    /// 0 to 255.
    pub priority: Option<u8>,
    pub correlation_id: Option<String>,
    pub reply_to: Option<String>,
    /// Milliseconds, as decimal text.
    pub expiration: Option<String>,
    pub message_id: Option<String>,
    /// Seconds since the Unix epoch.
    pub timestamp: Option<u64>,
    /// The `type` property.
    pub kind: Option<String>,
    /// Must match the authenticated user.
    pub user_id: Option<String>,
    pub app_id: Option<String>,
    /// Deprecated; the broker passes it through.
    pub cluster_id: Option<String>,
}

impl Properties {
    /// Returns properties with only `delivery_mode` set, to 2.
    pub fn persistent() -> Self {
        Self { delivery_mode: Some(2), ..Self::default() }
    }

    /// Returns properties with only `delivery_mode` set, to 1.
    pub fn transient() -> Self {
        Self { delivery_mode: Some(1), ..Self::default() }
    }

    /// Returns properties with only `headers` set.
    pub fn with_headers(headers: Table) -> Self {
        Self { headers: Some(headers), ..Self::default() }
    }

    pub fn header(&self, name: &str) -> Option<&Value> {
        self.headers.as_ref().and_then(|headers| headers.get(name))
    }

    /// Returns the entries of the `x-death` header, newest first.
    pub fn deaths(&self) -> Vec<&Table> {
        self.header("x-death")
            .and_then(Value::as_array)
            .map_or_default(|entries| entries.iter().filter_map(Value::as_table).collect())
    }

    /// Encodes the property flags and values of a content header.
    pub fn encode(&self) -> Vec<u8> {
        let mut flags = 0_u16;
        let mut values = Writer::default();
        let text = |bit: u16, value: &Option<String>, flags: &mut u16, out: Writer| match value {
            Some(value) => {
                *flags |= 1 << bit;
                out.short_str(value)
            }
            None => out,
        };
        values = text(15, &self.content_type, &mut flags, values);
        values = text(14, &self.content_encoding, &mut flags, values);
        if let Some(headers) = &self.headers {
            flags |= 1 << 13;
            values = values.table(headers);
        }
        if let Some(mode) = self.delivery_mode {
            flags |= 1 << 12;
            values = values.u8(mode);
        }
        if let Some(priority) = self.priority {
            flags |= 1 << 11;
            values = values.u8(priority);
        }
        values = text(10, &self.correlation_id, &mut flags, values);
        values = text(9, &self.reply_to, &mut flags, values);
        values = text(8, &self.expiration, &mut flags, values);
        values = text(7, &self.message_id, &mut flags, values);
        if let Some(timestamp) = self.timestamp {
            flags |= 1 << 6;
            values = values.u64(timestamp);
        }
        values = text(5, &self.kind, &mut flags, values);
        values = text(4, &self.user_id, &mut flags, values);
        values = text(3, &self.app_id, &mut flags, values);
        values = text(2, &self.cluster_id, &mut flags, values);
        Writer::default().u16(flags).raw(&values.0).0
    }

    /// Decodes the property flags and values of a content header.
    pub fn decode(input: &mut Reader<'_>) -> Result<Self, Malformed> {
        let flags = input.u16()?;
        let has = |bit: u16| flags & (1 << bit) != 0;
        let text = |bit: u16, input: &mut Reader<'_>| {
            if has(bit) { input.short_str().map(Some) } else { Ok(None) }
        };
        Ok(Self {
            content_type: text(15, input)?,
            content_encoding: text(14, input)?,
            headers: if has(13) { Some(input.table()?) } else { None },
            delivery_mode: if has(12) { Some(input.u8()?) } else { None },
            priority: if has(11) { Some(input.u8()?) } else { None },
            correlation_id: text(10, input)?,
            reply_to: text(9, input)?,
            expiration: text(8, input)?,
            message_id: text(7, input)?,
            timestamp: if has(6) { Some(input.u64()?) } else { None },
            kind: text(5, input)?,
            user_id: text(4, input)?,
            app_id: text(3, input)?,
            cluster_id: text(2, input)?,
        })
    }
}

/// A message received in `basic.deliver` or `basic.get-ok`.
#[derive(Debug, Clone, PartialEq)]
pub struct Delivery {
    /// The delivery tag.
    pub tag: u64,
    /// The consumer tag; empty for `basic.get`.
    pub consumer: String,
    pub redelivered: bool,
    pub exchange: String,
    pub routing_key: String,
    /// Number of ready messages left in the queue (`basic.get` only).
    pub remaining: u32,
    pub properties: Properties,
    pub body: Vec<u8>,
}

impl Delivery {
    /// The offset of a message from a stream.
    ///
    /// # Panics
    /// Panics unless the header `x-stream-offset` is a non-negative long.
    pub fn offset(&self) -> u64 {
        match self.properties.header("x-stream-offset") {
            Some(Value::I64(offset)) if *offset >= 0 => offset.cast_unsigned(),
            other => panic!("invalid x-stream-offset header: {other:?}"),
        }
    }

    /// The body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

/// A message received in `basic.return`.
#[derive(Debug, Clone, PartialEq)]
pub struct ReturnedMessage {
    /// The reply code: 312 or 313.
    pub code: u16,
    /// The reply text, such as `NO_ROUTE`.
    pub text: String,
    pub exchange: String,
    pub routing_key: String,
    pub properties: Properties,
    pub body: Vec<u8>,
}
