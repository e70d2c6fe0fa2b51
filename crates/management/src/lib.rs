//! The HTTP API and the Prometheus metrics of a node.
//!
//! ```text
//!   server ─┬─ api ──── http        requests, responses, listings
//!           │    └───── sampler     rates
//!           ├─ scrape ─ metrics     Prometheus
//!           └─ page.html
//!                │
//!              node (trait) ── view               data provided by the broker
//!                │
//!              admin_request ── cluster_stats     node-to-node requests, merged results
//! ```
//!
//! Paths, JSON fields and metric names follow RabbitMQ, so that its tools work unchanged.

pub mod journals;

pub mod server;

pub mod api;
pub mod http;
pub mod metrics;
pub mod sampler;
pub mod scrape;
pub mod version;

mod clock;
