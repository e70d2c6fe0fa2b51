//! The query parameters that ask for a history of samples.

use super::error::{ApiError, ApiResult};
use super::uri::Query;
use crate::history::Range;

/// RabbitMQ's limit on the ratio of age to increment.
const MAX_STEPS: u64 = 500;

/// The parameters, for the API description. Each pair adds `samples`, `avg` and `avg_rate` to some
/// `*_details` objects.
#[derive(Debug, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub struct RangeParams {
    /// Seconds of history for queue lengths; at most 500 times `lengths_incr`.
    #[param(minimum = 1)]
    pub lengths_age: Option<u32>,
    /// Seconds between samples of queue lengths.
    #[param(minimum = 1)]
    pub lengths_incr: Option<u32>,
    /// Seconds of history for message counters; at most 500 times `msg_rates_incr`.
    #[param(minimum = 1)]
    pub msg_rates_age: Option<u32>,
    /// Seconds between samples of message counters.
    #[param(minimum = 1)]
    pub msg_rates_incr: Option<u32>,
    /// Seconds of history for bytes sent and received; at most 500 times `data_rates_incr`.
    #[param(minimum = 1)]
    pub data_rates_age: Option<u32>,
    /// Seconds between samples of bytes sent and received.
    #[param(minimum = 1)]
    pub data_rates_incr: Option<u32>,
    /// Seconds of history for node statistics; at most 500 times `node_stats_incr`.
    #[param(minimum = 1)]
    pub node_stats_age: Option<u32>,
    /// Seconds between samples of node statistics.
    #[param(minimum = 1)]
    pub node_stats_incr: Option<u32>,
}

/// Parses `<prefix>_age` and `<prefix>_incr`. As in RabbitMQ, they are ignored unless both are
/// integers.
///
/// # Errors
/// Returns 400 if either is out of range, or if they ask for too many samples.
pub fn parse(query: &Query, prefix: &str) -> ApiResult<Option<Range>> {
    let integer = |suffix: &str| query.get(&format!("{prefix}_{suffix}"))?.parse::<i64>().ok();
    let (Some(age), Some(incr)) = (integer("age"), integer("incr")) else { return Ok(None) };
    let millis = |seconds: i64| {
        let seconds = u32::try_from(seconds).ok().filter(|seconds| *seconds > 0);
        seconds.map(|seconds| u64::from(seconds) * 1000)
    };
    match (millis(age), millis(incr)) {
        (Some(age_ms), Some(step_ms)) if age_ms / step_ms <= MAX_STEPS => {
            Ok(Some(Range { age_ms, step_ms, round_up: false }))
        }
        _ => {
            Err(ApiError::bad_request(format!("Invalid range parameters: age {age}, incr {incr}")))
        }
    }
}
