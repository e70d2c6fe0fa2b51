//! Requests to either broker, and retries of transient failures.

use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;
use ureq::http::Method;

use crate::client::{Client, Response, error_for_status};
use crate::exit::{CommandError, Exit, Result};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Long enough for a node to restart.
const RETRY_PERIOD: Duration = Duration::from_mins(2);

/// Returns the body of a 2xx response.
pub(super) fn send(
    client: &Client,
    method: Method,
    path: &str,
    body: Option<&Value>,
) -> Result<Value> {
    into_body(client.send(method, path, body, &[])?, path)
}

pub(super) fn get(client: &Client, path: &str) -> Result<Value> {
    match send(client, Method::GET, path, None)? {
        // A truncated listing must not be mistaken for an empty one.
        Value::Null => Err(CommandError::unavailable(format!("/api/{path} did not return JSON"))),
        body => Ok(body),
    }
}

/// Succeeds if the object does not exist, so that it can be repeated.
pub(super) fn delete(client: &Client, path: &str) -> Result<()> {
    let response = client.send(Method::DELETE, path, None, &[])?;
    if response.status == 404 { Ok(()) } else { into_body(response, path).map(drop) }
}

pub(super) fn exists(client: &Client, path: &str) -> Result<bool> {
    let response = client.send(Method::GET, path, None, &[])?;
    if response.status == 404 { Ok(false) } else { into_body(response, path).map(|_| true) }
}

pub(super) fn into_body(response: Response, path: &str) -> Result<Value> {
    // Includes the 502 and 504 of a load balancer.
    let is_transient = response.status >= 500 || response.status == 429;
    error_for_status(response).map(|response| response.body).map_err(|error| {
        let exit = if is_transient { Exit::Unavailable } else { error.exit };
        let resource = path.split('?').next().unwrap_or(path);
        CommandError::new(exit, format!("request to /api/{resource} failed: {}", error.reason))
    })
}

pub(super) fn is_transient(error: &CommandError) -> bool {
    matches!(error.exit, Exit::Unavailable | Exit::Timeout)
}

/// Repeats an idempotent operation while a broker is unavailable, for up to [`RETRY_PERIOD`].
pub(super) fn retry<T>(mut operation: impl FnMut() -> Result<T>) -> Result<T> {
    let mut failing_since = None;
    loop {
        let error = match operation() {
            Err(error) if is_transient(&error) => error,
            result => return result,
        };
        let since = failing_since.get_or_insert_with(|| {
            eprintln!("Warning: {}; retrying", error.reason);
            Instant::now()
        });
        if since.elapsed() >= RETRY_PERIOD {
            let advice = "Any shovels keep running. Run the command again to continue";
            return Err(CommandError::new(error.exit, format!("{}\n{advice}", error.reason)));
        }
        thread::sleep(RETRY_INTERVAL);
    }
}
