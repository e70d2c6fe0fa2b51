//! Dials and accepts peer connections and runs their handshakes with a timeout.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use ring::rand::{SecureRandom, SystemRandom};
use runtime::net::{TcpListener, TcpStream};
use runtime::sockets::{Protocol, SocketBudget};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::connection::Stream;
use crate::handshake::{Acceptor, Dialer, HandshakeError, Nonce, RemotePeer};
use crate::identity::ProcessIdentity;
use crate::link::DialFailure;
use crate::refusal::{Reason, Refusal};
use crate::shared::Shared;
use crate::task::Command;
use crate::tls::Established;

#[cfg(test)]
mod tests;

/// Time limit for an inbound connection to authenticate.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The session of a dialer that only asks for the acceptor's identity, and opens no link.
pub(crate) const IDENTIFY_SESSION: u64 = u64::MAX;

/// A connection whose remote end has proved its identity.
pub(crate) struct Authenticated {
    pub(crate) stream: Box<dyn Stream>,
    /// Bytes read past the end of the handshake.
    pub(crate) input: BytesMut,
    pub(crate) process: Arc<ProcessIdentity>,
    /// The peer's session number; see [`link`](crate::link).
    pub(crate) session: u64,
}

impl std::fmt::Debug for Authenticated {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authenticated").field("process", &self.process).finish_non_exhaustive()
    }
}

/// An authenticated inbound connection that has not been sent `Welcome` yet.
#[derive(Debug)]
pub(crate) struct IncomingConnection {
    pub(crate) authenticated: Authenticated,
    pub(crate) acceptor: Acceptor,
    pub(crate) address: SocketAddr,
}

impl IncomingConnection {
    /// Sends the refusal and closes the connection in a background task.
    pub(crate) fn refuse(mut self, refusal: Refusal) {
        let name = &self.authenticated.process.identity.name;
        tracing::warn!(peer = &**name, address = %self.address, %refusal, "refused a peer connection");
        runtime::task::spawn(async move {
            let mut stream = self.authenticated.stream;
            let mut out = BytesMut::new();
            self.acceptor.refuse(&mut out, refusal);
            write_and_close(&mut stream, &out).await;
        });
    }
}

/// A failed outbound connection attempt.
#[derive(Debug)]
pub(crate) struct DialError {
    pub(crate) failure: DialFailure,
    pub(crate) message: String,
    /// Set if the peer refused the handshake and proved that it knows the secret.
    pub(crate) refusal: Option<Refusal>,
}

impl DialError {
    fn new(address: &str, cause: impl std::fmt::Display) -> Self {
        let message = format!("failed to connect to {address}: {cause}");
        Self { failure: DialFailure::Other, message, refusal: None }
    }
}

/// Connects to the peer `name`, or to any, and authenticates, within `Options::silence_timeout`.
pub(crate) async fn dial(
    shared: Arc<Shared>,
    name: Option<Arc<str>>,
    address: String,
    session: u64,
) -> Result<Authenticated, DialError> {
    let connect = async {
        let (stream, binding) = establish(&shared, &address).await?;
        let (credentials, nonce) = (shared.credentials(), random_nonce());
        let mut hello = BytesMut::new();
        let dialer = Dialer::new(credentials, binding, name, session, nonce, &mut hello);
        handshake_outbound(dialer, hello, stream).await.map_err(|cause| {
            let refusal = match &cause {
                DialHandshakeError::Handshake(HandshakeError::RefusedByPeer(refusal)) => {
                    Some(refusal.clone())
                }
                _ => None,
            };
            DialError { refusal, ..DialError::new(&address, cause) }
        })
    };
    let limit = shared.silence_timeout;
    let outcome = timeout(limit, connect).await;
    outcome
        .unwrap_or_else(|_| Err(DialError::new(&address, format!("no response within {limit:?}"))))
}

/// Opens a TLS connection.
async fn establish(shared: &Shared, address: &str) -> Result<Established, DialError> {
    shared.tls.connect(connect_tcp(address).await?, address).await.map_err(|error| {
        // rustls reports a failed handshake as invalid data; other kinds come from the network.
        let advice = match (error.kind(), shared.tls.certificates()) {
            (io::ErrorKind::InvalidData, None) => {
                "; check that cluster.tls.* is set on all nodes or on none"
            }
            _ => "",
        };
        DialError::new(address, format!("TLS: {error}{advice}"))
    })
}

async fn connect_tcp(address: &str) -> Result<TcpStream, DialError> {
    TcpStream::connect(address).await.map_err(|error| DialError {
        failure: match error.kind() {
            io::ErrorKind::ConnectionRefused => DialFailure::Refused,
            _ => DialFailure::Other,
        },
        ..DialError::new(address, error)
    })
}

/// A failure of the outbound handshake.
#[derive(Debug, thiserror::Error)]
enum DialHandshakeError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("connection closed during the handshake")]
    Closed,
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
}

/// Runs the handshake of `dialer`, which has written its `Hello` to `out`.
async fn handshake_outbound(
    mut dialer: Dialer,
    mut out: BytesMut,
    mut stream: Box<dyn Stream>,
) -> Result<Authenticated, DialHandshakeError> {
    let mut input = BytesMut::new();
    loop {
        stream.write_all(&out.split()).await?;
        stream.flush().await?;
        if stream.read_buf(&mut input).await? == 0 {
            return Err(DialHandshakeError::Closed);
        }
        if let Some(RemotePeer { process, session }) = dialer.read(&mut input, &mut out)? {
            return Ok(Authenticated { stream, input, process: Arc::new(process), session });
        }
    }
}

/// Accepts connections until the future is dropped, which also aborts pending handshakes.
pub(crate) async fn accept_loop(listener: TcpListener, shared: Arc<Shared>) {
    let sockets = SocketBudget::for_peers();
    let mut handshakes = JoinSet::new();
    loop {
        let (stream, address, permit) = sockets.accept(&listener, Protocol::Peer).await;
        while handshakes.try_join_next().is_some() {}
        let shared = Arc::clone(&shared);
        handshakes.spawn(async move {
            let handshake = handshake_inbound(stream, address, shared);
            let result = tokio::select! {
                result = timeout(HANDSHAKE_TIMEOUT, handshake) => result,
                () = permit.evicted() => return,
            };
            match result {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    tracing::warn!(%address, "inbound peer handshake failed: {error}");
                }
                Err(_) => tracing::warn!(%address, "inbound peer handshake timed out"),
            }
        });
    }
}

async fn handshake_inbound(
    stream: TcpStream,
    address: SocketAddr,
    shared: Arc<Shared>,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let accepted = shared.tls.accept(stream).await.map_err(|error| format!("TLS: {error}"))?;
    let Some((mut stream, binding)) = accepted else { return Ok(()) };
    let (mut input, mut out) = (BytesMut::new(), BytesMut::new());
    let mut acceptor = Acceptor::new(shared.credentials(), binding, random_nonce());
    let RemotePeer { process, session } = loop {
        if stream.read_buf(&mut input).await? == 0 {
            return Err("connection closed during the handshake".into());
        }
        match acceptor.read(&mut input, &mut out) {
            Ok(Some(remote)) => break remote,
            Ok(None) => {
                stream.write_all(&out.split()).await?;
                stream.flush().await?;
            }
            Err(error) => {
                write_and_close(&mut stream, &out).await;
                let HandshakeError::RefusedLocally(refusal) = error else {
                    return Err(error.into());
                };
                match refusal.reason {
                    // Discovery expects this, and any other dialer logs it.
                    Reason::SelfConnection => {}
                    Reason::WrongVersion => {
                        tracing::error!(%address, "refused an incompatible peer: {}", refusal.detail);
                    }
                    _ => return Err(format!("refused: {refusal}").into()),
                }
                return Ok(());
            }
        }
    };
    if session == IDENTIFY_SESSION {
        acceptor.welcome(session, &mut out);
        write_and_close(&mut stream, &out).await;
        return Ok(());
    }
    let authenticated = Authenticated { stream, input, process: Arc::new(process), session };
    let incoming = IncomingConnection { authenticated, acceptor, address };
    let identity = &incoming.authenticated.process.identity;
    if let Err(refusal) = shared.handler().admit(identity) {
        incoming.refuse(refusal);
        return Ok(());
    }
    if let Some(commands) = shared.register_incoming(identity) {
        // The task has exited if the node is stopping or the peer was just removed.
        let _closed = commands.send(Command::Incoming(Box::new(incoming))).is_err();
    }
    Ok(())
}

/// Sends a final message and closes the connection, on a best-effort basis.
async fn write_and_close(stream: &mut Box<dyn Stream>, message: &[u8]) {
    let close = async {
        stream.write_all(message).await?;
        stream.shutdown().await?;
        // Closing with unread bytes sends a TCP reset, which could discard the message at the peer.
        let mut rest = [0; 1024];
        while stream.read(&mut rest).await? > 0 {}
        io::Result::Ok(())
    };
    let _timed_out = timeout(Duration::from_secs(1), close).await.is_err();
}

pub(crate) fn random_nonce() -> Nonce {
    let mut nonce = [0; 32];
    SystemRandom::new().fill(&mut nonce).expect("system random number generator failed");
    nonce
}
