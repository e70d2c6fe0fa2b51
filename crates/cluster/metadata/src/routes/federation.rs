//! The loop prevention of the `x-federation-upstream` exchange.

use amq_protocol_types::{AMQPValue, FieldTable};

use crate::arguments;
use crate::objects::Name;
use crate::routes::content::Content;

/// The number of federation links that a message may cross. Required.
pub(crate) const MAX_HOPS_KEY: &str = "x-max-hops";

/// Decides which messages may be federated to one downstream.
#[derive(Debug, Clone)]
pub(crate) struct HopFilter {
    max_hops: usize,
    downstream_cluster: Option<Name>,
    downstream_vhost: Option<Name>,
}

impl HopFilter {
    pub(crate) fn new(table: &FieldTable) -> Self {
        let name = |key| arguments::string(table, key).map(|name| Name::from(&*name));
        let max_hops = arguments::integer(table, MAX_HOPS_KEY);
        Self {
            max_hops: max_hops.and_then(|hops| hops.try_into().ok()).unwrap_or(0),
            downstream_cluster: name("x-downstream-name"),
            downstream_vhost: name("x-downstream-vhost"),
        }
    }

    /// Each link that a message crosses adds an entry to its `x-received-from` header.
    pub(crate) fn allows(&self, content: &dyn Content) -> bool {
        let header = content.headers().and_then(|headers| headers.inner().get("x-received-from"));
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
