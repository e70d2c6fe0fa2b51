//! Calls the HTTP API as the user `guest`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use runtime::net::TcpStream;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::network::address;

const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) async fn get(node: usize, path: &str) -> Result<Value> {
    request(node, "GET", path, &Value::Null).await
}

pub(crate) async fn wait_until_listening(node: usize) {
    while TcpStream::connect(&address(node, super::HTTP_PORT).to_string()).await.is_err() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Returns the Prometheus metrics.
pub(crate) async fn metrics(node: usize) -> Result<String> {
    send(node, super::METRICS_PORT, "GET", "metrics", &Value::Null).await
}

/// Requests `/api/PATH`. Fails unless the status is 2xx. Checks any balances in the response.
pub(crate) async fn request(node: usize, method: &str, path: &str, body: &Value) -> Result<Value> {
    let body = send(node, super::HTTP_PORT, method, &format!("api/{path}"), body).await?;
    let response: Value = serde_json::from_str(&body).unwrap_or_default();
    crate::balance::check_equations(&response);
    Ok(response)
}

async fn send(node: usize, port: u16, method: &str, path: &str, body: &Value) -> Result<String> {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let request = format!(
        "{method} /{path} HTTP/1.0\r\nauthorization: Basic Z3Vlc3Q6Z3Vlc3Q=\r\n\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let exchange = async {
        let mut stream = TcpStream::connect(&address(node, port).to_string()).await?;
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        let (head, body) = response.split_once("\r\n\r\n").context("no response")?;
        let status = head.split(' ').nth(1).context("no status")?;
        ensure!(status.starts_with('2'), "{status} {body}");
        Ok(body.to_owned())
    };
    let result = tokio::time::timeout(TIMEOUT, exchange).await.context("timed out").flatten();
    result.with_context(|| format!("{method} {path} on node {}", crate::world::host(node).name))
}
