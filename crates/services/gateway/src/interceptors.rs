//! Adds the time and the node to published messages, like RabbitMQ's incoming message interceptors.

use message::properties::Properties;
use message::table::{self, Value};

/// Whether a value is set on published messages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Interception {
    #[default]
    Off,
    /// Keeps the value that the publisher has set.
    IfMissing,
    Overwrite,
}

impl Interception {
    fn sets(self, is_present: bool) -> bool {
        self == Self::Overwrite || (self == Self::IfMissing && !is_present)
    }
}

/// The `interceptors.*` settings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Interceptors {
    /// The `timestamp` property and the `timestamp_in_ms` header.
    pub timestamp: Interception,
    /// The `x-routed-by` header.
    pub routing_node: Interception,
}

impl Interceptors {
    pub(crate) fn are_enabled(self) -> bool {
        self != Self::default()
    }

    /// Returns the encoded properties of a message that `node` receives at `now_ms`.
    pub(crate) fn apply(self, mut properties: Properties<'_>, node: &str, now_ms: u64) -> Vec<u8> {
        if self.timestamp.sets(properties.timestamp.is_some()) {
            properties.timestamp = Some(now_ms / 1000);
        }
        let mut headers = properties.headers.unwrap_or_default().to_vec();
        for (interception, name, tag, bytes) in [
            (self.timestamp, "timestamp_in_ms", b'l', &now_ms.to_be_bytes()[..]),
            (self.routing_node, "x-routed-by", b'S', node.as_bytes()),
        ] {
            if interception.sets(properties.header(name).is_some()) {
                table::set(&mut headers, name, Value { tag, bytes });
            }
        }
        Properties { headers: Some(&headers), ..properties }.encode()
    }
}

#[cfg(test)]
mod tests {
    use super::Interception::{IfMissing, Off, Overwrite};
    use super::*;

    #[test]
    fn earlier_values_are_replaced_only_with_overwrite() {
        let both = |mode| Interceptors { timestamp: mode, routing_node: mode };
        let first = both(IfMissing).apply(Properties::default(), "a", 1500);
        for (mode, node, millis) in
            [(Off, "a", 1500), (IfMissing, "a", 1500), (Overwrite, "b", 2500)]
        {
            let second = both(mode).apply(Properties::parse(&first).unwrap(), "b", 2500);
            let properties = Properties::parse(&second).unwrap();
            let header = |name| properties.header(name).unwrap();
            assert_eq!(header("x-routed-by").as_string(), Some(node.as_bytes()));
            assert_eq!(header("timestamp_in_ms").as_integer(), Some(millis));
            assert_eq!(properties.timestamp, Some(millis.unsigned_abs() / 1000));
        }
    }
}
