//! The loop prevention of the `x-federation-upstream` exchange.

use amq_protocol_types::{AMQPValue, FieldTable};

use crate::arguments;
use crate::objects::Name;

/// The number of federation links that a message may cross. Required.
pub const MAX_HOPS_KEY: &str = "x-max-hops";
pub const DOWNSTREAM_NAME_KEY: &str = "x-downstream-name";
pub const DOWNSTREAM_VHOST_KEY: &str = "x-downstream-vhost";
/// The header to which each link that a message crosses prepends an entry.
pub const HOPS_HEADER: &str = "x-received-from";

/// Decides which messages may be federated to one downstream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HopFilter {
    max_hops: usize,
    downstream_cluster: Option<Name>,
    downstream_vhost: Option<Name>,
}

impl HopFilter {
    /// `table` has the arguments of the exchange.
    pub fn new(table: &FieldTable) -> Self {
        let name = |key| arguments::string(table, key).map(|name| Name::from(&*name));
        let max_hops = arguments::integer(table, MAX_HOPS_KEY);
        Self {
            max_hops: max_hops.and_then(|hops| hops.try_into().ok()).unwrap_or(0),
            downstream_cluster: name(DOWNSTREAM_NAME_KEY),
            downstream_vhost: name(DOWNSTREAM_VHOST_KEY),
        }
    }

    pub fn allows(&self, headers: Option<&FieldTable>) -> bool {
        let header = headers.and_then(|headers| headers.inner().get(HOPS_HEADER));
        let Some(AMQPValue::FieldArray(hops)) = header else { return true };
        let hops = hops.as_slice();
        hops.len() < self.max_hops && !hops.iter().any(|hop| self.is_downstream(hop))
    }

    fn is_downstream(&self, hop: &AMQPValue) -> bool {
        let AMQPValue::FieldTable(hop) = hop else { return false };
        let matches = |key, expected: Option<&str>| {
            expected.is_some() && arguments::string(hop, key).as_deref() == expected
        };
        matches("cluster-name", self.downstream_cluster.as_deref())
            && matches("vhost", self.downstream_vhost.as_deref())
    }
}
