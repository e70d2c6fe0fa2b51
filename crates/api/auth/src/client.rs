//! The HTTP client of the backends. It bounds time, concurrency and response size, and follows no
//! redirects.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{Request, StatusCode, Uri, header};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::Mutex;
use rustls::{ClientConfig, RootCertStore};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

pub(crate) const MAX_CONCURRENT_REQUESTS: usize = 64;
/// The other requests of a user wait behind its own, and not in front of those of other users.
pub(crate) const MAX_REQUESTS_PER_USER: usize = MAX_CONCURRENT_REQUESTS / 2;
/// Shorter than the keep-alive timeout of common servers, which could otherwise close a connection
/// just as it is reused.
const IDLE_TIMEOUT: Duration = Duration::from_millis(1500);

/// Whether `url` is an `http` or `https` URL without credentials or a fragment.
pub fn is_valid_url(url: &str) -> bool {
    parse_url(url).is_some()
}

/// Whether `url` is valid and uses TLS or a loopback address.
pub fn is_secure_url(url: &str) -> bool {
    parse_url(url).is_some_and(|uri| {
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        uri.scheme_str() == Some("https")
            || host == "localhost"
            || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
    })
}

fn parse_url(url: &str) -> Option<Uri> {
    let uri: Uri = url.parse().ok()?;
    let has_credentials = uri.authority()?.as_str().contains('@');
    (matches!(uri.scheme_str()?, "http" | "https") && !has_credentials && !url.contains('#'))
        .then_some(uri)
}

/// Why a request failed. Contains neither the URL nor the form, which may include a password.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    #[error("unexpected status {0}")]
    Status(StatusCode),
    #[error("{0}")]
    Transport(String),
}

#[derive(Debug)]
pub(crate) struct HttpClient {
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    permits: Arc<Semaphore>,
    user_permits: Mutex<BTreeMap<String, Arc<Semaphore>>>,
    timeout: Duration,
    max_response_bytes: usize,
    /// Runs the pooled connections. The runtime of the HTTP API would not do, because large
    /// listings block it.
    runtime: Handle,
}

impl HttpClient {
    /// Creates a client on the current runtime. It trusts the certificates in `ca`, or else those
    /// of the system.
    pub(crate) fn new(
        ca: Option<&Path>,
        timeout: Duration,
        max_response_bytes: usize,
    ) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        if let Some(path) = ca {
            let certificates = runtime::sockets::tls::read_certificates(path)
                .map_err(|error| format!("failed to read {error}"))?;
            roots.add_parsable_certificates(certificates);
            if roots.is_empty() {
                return Err(format!("{} contains no valid PEM certificate", path.display()));
            }
        } else {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        let provider = Arc::new(runtime::sockets::tls::crypto_provider());
        let tls = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(tls)
            .https_or_http()
            .enable_http1()
            .build();
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build(connector);
        let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS));
        let (user_permits, runtime) = (Mutex::default(), Handle::current());
        Ok(Self { client, permits, user_permits, timeout, max_response_bytes, runtime })
    }

    /// Returns a client that shares the connection pool, but not the limit on concurrent requests.
    pub(crate) fn with_separate_limit(&self) -> Self {
        Self {
            client: self.client.clone(),
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS)),
            user_permits: Mutex::default(),
            timeout: self.timeout,
            max_response_bytes: self.max_response_bytes,
            runtime: self.runtime.clone(),
        }
    }

    fn permits_of(&self, user: &str) -> Arc<Semaphore> {
        let mut permits = self.user_permits.lock();
        permits.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
        // A service may ignore the case of a name.
        let entry = permits.entry(user.to_lowercase());
        Arc::clone(entry.or_insert_with(|| Arc::new(Semaphore::new(MAX_REQUESTS_PER_USER))))
    }

    /// Sends a GET request about `user`, or a POST request if there is a `form`, and returns the
    /// response body.
    pub(crate) async fn fetch(
        &self,
        user: &str,
        url: &str,
        form: Option<String>,
    ) -> Result<Bytes, FetchError> {
        let request = match form {
            Some(form) => Request::post(url)
                .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded")
                .body(Full::new(Bytes::from(form))),
            None => Request::get(url).body(Full::new(Bytes::new())),
        };
        let request = request.map_err(|error| FetchError::Transport(describe(&error)))?;
        let (client, permits) = (self.client.clone(), Arc::clone(&self.permits));
        let (timeout, max_bytes) = (self.timeout, self.max_response_bytes);
        let user_permits = self.permits_of(user);
        let exchange = async move {
            let _permits = (user_permits.acquire().await, permits.acquire().await);
            let response = client
                .request(request)
                .await
                .map_err(|error| FetchError::Transport(describe(&error)))?;
            if !matches!(response.status(), StatusCode::OK | StatusCode::CREATED) {
                return Err(FetchError::Status(response.status()));
            }
            match Limited::new(response.into_body(), max_bytes).collect().await {
                Ok(body) => Ok(body.to_bytes()),
                Err(error) => {
                    Err(FetchError::Transport(format!("failed to read the response: {error}")))
                }
            }
        };
        let bounded = async move { tokio::time::timeout(timeout, exchange).await };
        match self.runtime.spawn(bounded).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(FetchError::Transport(format!("no response within {timeout:?}"))),
            Err(error) => Err(FetchError::Transport(error.to_string())),
        }
    }
}

/// Formats an error with its causes.
fn describe(error: &dyn Error) -> String {
    match error.source() {
        Some(cause) => format!("{error}: {}", describe(cause)),
        None => error.to_string(),
    }
}
