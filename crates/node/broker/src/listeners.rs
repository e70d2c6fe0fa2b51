//! Opens the client, HTTP and metrics listeners and the control socket.

use std::net::SocketAddr;
use std::os::unix::net::UnixListener;
use std::sync::Arc;

use admin_api::AdminApi;
use config::Config;
use config::transport::ListenerTls;
use management::server;
use management::session::SessionKey;
use model::address::Address;
use runtime::net::TcpListener;
use runtime::sockets::SocketBudget;
use runtime::sockets::control::{self, SocketFile};
use runtime::sockets::tls::{ClientAuth, TlsErrorKind, TlsLoader, TlsSettings};
use runtime::sockets::transport::{Listener, Transport};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::acceptor::Acceptor;
use crate::admin::AdminBackend;
use crate::node::{BoundListener, Node};
use crate::platform::Platform;

/// The settings of one `listeners.*` key.
struct ListenerConfig<'a> {
    /// The last part of the key, as in `proxy.protocol`.
    name: &'static str,
    /// RabbitMQ's name of the protocol.
    protocol: &'static str,
    addresses: &'a [Address],
    tls: Option<&'a ListenerTls>,
}

impl<'a> ListenerConfig<'a> {
    fn new(
        name: &'static str,
        protocol: &'static str,
        addresses: &'a [Address],
        tls: Option<&'a ListenerTls>,
    ) -> Self {
        Self { name, protocol, addresses, tls }
    }

    fn http(Config { listeners, tls, .. }: &'a Config) -> [Self; 2] {
        [
            Self::new("http", "http", &listeners.http, None),
            Self::new("https", "https", &listeners.https, tls.https.as_ref()),
        ]
    }

    fn metrics(Config { listeners, tls, .. }: &'a Config) -> [Self; 2] {
        let metrics_tls = tls.metrics.as_ref();
        [
            Self::new("metrics", "http/prometheus", &listeners.metrics, None),
            Self::new("metrics_tls", "https/prometheus", &listeners.metrics_tls, metrics_tls),
        ]
    }
}

/// Listener tasks, aborted on drop.
struct ListenerTasks(Vec<JoinHandle<()>>);

impl Drop for ListenerTasks {
    fn drop(&mut self) {
        for listener in &self.0 {
            listener.abort();
        }
    }
}

/// Closes the client listeners when the node enters maintenance mode and reopens them when it
/// leaves.
pub(crate) async fn pause_listeners_during_maintenance(
    node: Arc<Node>,
    tasks: Vec<JoinHandle<()>>,
) {
    let mut maintenance = node.maintenance.subscribe();
    let mut listeners = ListenerTasks(tasks);
    while maintenance.wait_for(|on| *on).await.is_ok() {
        for listener in std::mem::take(&mut listeners.0) {
            listener.abort();
            drop(listener.await);
        }
        let is_client =
            |label| node.config.listeners.clients.iter().any(|(it, _)| it.label == label);
        node.listeners.lock().retain(|bound| !is_client(bound.protocol));
        if maintenance.wait_for(|on| !*on).await.is_err() {
            return;
        }
        match open_client_listeners(&node).await {
            Ok(tasks) => listeners.0 = tasks,
            Err(error) => tracing::error!("failed to reopen client listeners: {error}"),
        }
    }
}

/// Opens the configured listeners of messaging clients: all, or none.
pub(crate) async fn open_client_listeners(node: &Arc<Node>) -> Result<Vec<JoinHandle<()>>, String> {
    let Config { listeners: config, tls, .. } = &node.config;
    let configs = config.clients.iter().map(|(kind, addresses)| {
        ListenerConfig::new(
            kind.name,
            kind.label,
            addresses,
            tls.clients.as_ref().filter(|_| kind.is_tls),
        )
    });
    let listeners = open(node, configs.collect::<Vec<_>>()).await?;
    let kinds = config.clients.iter().flat_map(|(kind, addresses)| addresses.iter().map(|_| *kind));
    let listen = |(listener, kind)| {
        let acceptor = Arc::new(Acceptor::new(Arc::clone(node), kind));
        connection_driver::listener::listen(listener, acceptor, node.sockets.clone())
    };
    Ok(listeners.into_iter().zip(kinds).map(listen).collect())
}

/// Opens the configured HTTP API and metrics listeners and the control socket.
pub(crate) async fn open_admin_listeners(
    node: &Arc<Node>,
    platform: &'static dyn Platform,
    stopped: &watch::Receiver<bool>,
) -> Result<Vec<JoinHandle<()>>, String> {
    let http = open(node, ListenerConfig::http(&node.config)).await?;
    let metrics = open(node, ListenerConfig::metrics(&node.config)).await?;
    let (control, socket_file) = bind_control_socket(&node.config, platform).unzip();
    let backend: Arc<dyn AdminApi> = Arc::new(AdminBackend::new(Arc::clone(node)));
    let mut tasks = Vec::new();
    if !http.is_empty() || control.is_some() {
        let stop = Box::pin(wait_for_stop(stopped.clone()));
        let config = node.config.management.clone();
        let [secret, accepted] = node.config.cluster.session_secrets();
        let key = SessionKey::new(secret).with_accepted(accepted);
        let sockets = node.sockets.clone();
        let serve = server::serve(Arc::clone(&backend), config, key, http, control, sockets, stop);
        tasks.push(runtime::task::spawn(async move {
            // Aborting this task removes the file, while the data directory is still locked.
            let _socket_file = socket_file;
            log_listener_failure("listeners.http", serve).await;
        }));
    }
    if !metrics.is_empty() {
        let stop = Box::pin(wait_for_stop(stopped.clone()));
        let serve = server::serve_metrics(backend, metrics, node.sockets.clone(), stop);
        tasks.push(runtime::task::spawn(log_listener_failure("listeners.metrics", serve)));
    }
    Ok(tasks)
}

/// Responds to requests on the HTTP listeners and the control socket with 503 and `reason` until
/// the future is dropped. Returns only if a listener cannot be opened, with the error message.
pub(crate) async fn serve_unavailable(
    config: &Config,
    platform: &'static dyn Platform,
    sockets: SocketBudget,
    reason: &str,
) -> String {
    let listeners = match bind(config, ListenerConfig::http(config)).await {
        Ok((listeners, _)) => listeners,
        Err(error) => return error,
    };
    let (control, _socket_file) = bind_control_socket(config, platform).unzip();
    server::serve_unavailable(listeners, control, sockets, reason).await;
    std::future::pending().await
}

/// Loads the certificates, keys and CA certificates of all listeners. Each returned error starts
/// with the name of a key.
pub(crate) fn check_tls_files(config: &Config) -> Vec<String> {
    let peer = config.cluster.tls.as_ref().map(|files| ListenerTls {
        settings: TlsSettings {
            intermediates: None,
            certificate: files.certificate.clone(),
            key: files.key.clone(),
            authorities: Some(files.authorities.clone()),
            client_auth: ClientAuth::Required,
            versions: runtime::sockets::tls::protocol_version("1.3").into_iter().collect(),
            ciphers: Vec::new(),
        },
        table: "cluster.tls",
        certificate_table: "cluster.tls",
    });
    let mut errors = Vec::new();
    let all = [&config.tls.clients, &config.tls.https, &config.tls.metrics, &peer];
    for tls in all.into_iter().flatten() {
        // Listeners can share a certificate.
        if let Err(error) = load_tls(tls)
            && !errors.contains(&error)
        {
            errors.push(error);
        }
    }
    errors
}

fn load_tls(tls: &ListenerTls) -> Result<TlsLoader, String> {
    let ListenerTls { settings, table, certificate_table } = tls;
    TlsLoader::load(settings.clone()).map_err(|error| {
        // One file may hold both the certificate and the key.
        if error.path == settings.certificate && !matches!(error.kind, TlsErrorKind::NoPrivateKey) {
            format!("{certificate_table}.certificate: {error}")
        } else if error.path == settings.key {
            format!("{certificate_table}.key: {error}")
        } else {
            format!("{table}.ca: {error}")
        }
    })
}

/// Binds listeners and adds them to the node's listings.
async fn open(
    node: &Node,
    configs: impl IntoIterator<Item = ListenerConfig<'_>>,
) -> Result<Vec<Listener>, String> {
    let (listeners, bound) = bind(&node.config, configs).await?;
    for BoundListener { protocol, address, .. } in &bound {
        tracing::info!(%address, "{protocol} listener started");
        if matches!(*protocol, "http" | "https") {
            let url = console_url(protocol, *address, &node.config.management.path_prefix);
            tracing::info!("the web console is at {url}");
        }
    }
    node.listeners.lock().extend(bound);
    Ok(listeners)
}

/// The URL that a browser on the node's host can open.
fn console_url(scheme: &str, address: SocketAddr, path_prefix: &str) -> String {
    if address.ip().is_unspecified() {
        return format!("{scheme}://localhost:{}{path_prefix}/", address.port());
    }
    format!("{scheme}://{address}{path_prefix}/")
}

/// Binds all addresses of `configs`, or none.
async fn bind(
    config: &Config,
    configs: impl IntoIterator<Item = ListenerConfig<'_>>,
) -> Result<(Vec<Listener>, Vec<BoundListener>), String> {
    let (mut listeners, mut bound) = (Vec::new(), Vec::new());
    for ListenerConfig { name, protocol, addresses, tls } in configs {
        if addresses.is_empty() {
            continue;
        }
        let mut transport = Transport {
            tls: None,
            trusted_proxies: config.proxy.trusted.clone(),
            proxy_protocol: config.proxy.protocol.iter().any(|listed| listed == name),
        };
        if let Some(mut tls) = tls.cloned() {
            // CA certificates that are not used must not fail the start or the expiration check.
            if tls.settings.client_auth == ClientAuth::Disabled {
                tls.settings.intermediates = tls.settings.authorities.take();
            }
            let loaded = runtime::task::spawn_blocking(move || load_tls(&tls)).await;
            let loader = Arc::new(loaded.map_err(|error| error.to_string())??);
            loader.watch();
            transport.tls = Some(loader);
        }
        for address in addresses {
            let bind_error = |error: std::io::Error| format!("listeners.{name} {address}: {error}");
            let socket = if shares_port_with_ipv4(address, addresses) {
                TcpListener::bind_ipv6_only(&address.to_string()).await
            } else {
                TcpListener::bind(&address.to_string()).await
            };
            let socket = socket.map_err(bind_error)?;
            let local = socket.local_addr().map_err(bind_error)?;
            bound.push(BoundListener { protocol, address: local, tls: transport.tls.clone() });
            listeners.push(Listener { socket, transport: transport.clone() });
        }
    }
    Ok((listeners, bound))
}

/// Whether `address` would conflict with another of `all` if it also accepted IPv4.
fn shares_port_with_ipv4(address: &Address, all: &[Address]) -> bool {
    all.iter().any(|other| other.port == address.port && !other.host.contains(':'))
}

/// Call this only while the data directory is locked, because it replaces a stale socket.
fn bind_control_socket(
    config: &Config,
    platform: &dyn Platform,
) -> Option<(UnixListener, SocketFile)> {
    let name = config.listeners.control_socket.as_ref().filter(|_| platform.has_unix_sockets())?;
    let path = config.data_dir.join(name);
    let bound = control::bind(&path);
    match &bound {
        Ok(_) => tracing::info!(path = %path.display(), "control socket opened"),
        Err(error) => tracing::warn!(
            path = %path.display(), %error,
            "failed to open the control socket, so leveretctl needs credentials; set \
             control_socket to another path"
        ),
    }
    bound.ok()
}

async fn log_listener_failure(key: &str, serve: impl Future<Output = std::io::Result<()>>) {
    if let Err(error) = serve.await {
        tracing::error!(%error, "{key}: listener failed");
    }
}

async fn wait_for_stop(mut stopped: watch::Receiver<bool>) {
    drop(stopped.wait_for(|stopped| *stopped).await);
}

#[cfg(test)]
mod tests {
    use config::sources;

    use super::*;

    #[test]
    fn console_url_has_a_usable_host_and_the_path_prefix() {
        let url = |address: &str, prefix| console_url("http", address.parse().unwrap(), prefix);
        assert_eq!(url("0.0.0.0:15672", ""), "http://localhost:15672/");
        assert_eq!(url("[::1]:80", "/mq"), "http://[::1]:80/mq/");
    }

    #[test]
    fn tls_file_errors_name_the_key_once() {
        let testdata =
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../protocols/connection-driver/testdata");
        let settings = [
            "listeners.https=127.0.0.1:0".to_owned(),
            format!("tls.certificate={testdata}/server.pem"),
            format!("tls.key={testdata}/client.key"),
            format!("metrics.tls.certificate={testdata}/server.pem"),
            format!("metrics.tls.key={testdata}/server.key"),
            format!("metrics.tls.ca={testdata}/absent.pem"),
        ];
        let (entries, errors) = sources::parse_command_line(&settings);
        let errors = check_tls_files(&Config::from_entries(entries, errors).unwrap().0);
        let keys: Vec<_> = errors.iter().filter_map(|error| error.split(':').next()).collect();
        assert_eq!(keys, ["tls.key", "metrics.tls.ca"]);
    }
}
