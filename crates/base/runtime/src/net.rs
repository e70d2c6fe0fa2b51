//! TCP sockets that an [`Env`](env::Env) can replace.

use std::fmt;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{Mutex, mpsc};

use crate::env;

/// Limit on the bytes that a dialed socket buffers before sending them. The kernel's default is
/// several megabytes, which delays an urgent write by seconds on a slow link. Bytes in flight are
/// not limited.
const MAX_UNSENT_BYTES: u32 = 128 << 10;
/// Connections that the kernel queues for a listener, at most `net.core.somaxconn`. Beyond that it
/// drops them, and their clients retry only after seconds.
const BACKLOG: u16 = 4096;

/// A reliable byte stream.
pub trait Socket: AsyncRead + AsyncWrite + Send + Sync + Unpin + fmt::Debug {}

impl<S: AsyncRead + AsyncWrite + Send + Sync + Unpin + fmt::Debug> Socket for S {}

/// A connection with Nagle's algorithm disabled, which would delay confirms and other small frames.
#[derive(Debug)]
pub struct TcpStream {
    socket: Box<dyn Socket>,
    local: SocketAddr,
}

impl TcpStream {
    /// Wraps a connected socket whose own address is `local`.
    pub fn new(socket: impl Socket + 'static, local: SocketAddr) -> Self {
        Self { socket: Box::new(socket), local }
    }

    /// Connects to `HOST:PORT`.
    pub async fn connect(address: &str) -> io::Result<Self> {
        let simulated = env::current().map(|env| env.connect(address));
        if let Some(connecting) = simulated {
            return connecting.await;
        }
        let socket = tokio::net::TcpStream::connect(address).await?;
        if let Err(error) = socket2::SockRef::from(&socket).set_tcp_notsent_lowat(MAX_UNSENT_BYTES)
        {
            tracing::debug!(address, %error, "failed to limit the socket's unsent bytes");
        }
        Self::from_tokio(socket)
    }

    fn from_tokio(socket: tokio::net::TcpStream) -> io::Result<Self> {
        socket.set_nodelay(true)?;
        let local = socket.local_addr()?;
        Ok(Self::new(socket, local))
    }

    pub fn local_addr(&self) -> SocketAddr {
        self.local
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buffer)
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

/// A listening socket.
#[derive(Debug)]
pub enum TcpListener {
    System(tokio::net::TcpListener),
    /// Receives connections and their remote addresses from a simulated network.
    Simulated {
        local: SocketAddr,
        backlog: Mutex<mpsc::Receiver<(TcpStream, SocketAddr)>>,
    },
}

impl TcpListener {
    /// Listens on `HOST:PORT`. `[::]` also accepts IPv4, whatever the system's default is.
    pub async fn bind(address: &str) -> io::Result<Self> {
        Self::bind_with(address, false).await
    }

    /// Like [`Self::bind`], but `[::]` leaves IPv4 to another listener on the same port.
    pub async fn bind_ipv6_only(address: &str) -> io::Result<Self> {
        Self::bind_with(address, true).await
    }

    async fn bind_with(address: &str, ipv6_only: bool) -> io::Result<Self> {
        if let Some(env) = env::current() {
            return env.bind(address);
        }
        let wildcard = address.parse::<SocketAddr>().ok();
        let Some(wildcard) =
            wildcard.filter(|found| found.is_ipv6() && found.ip().is_unspecified())
        else {
            let listener = tokio::net::TcpListener::bind(address).await?;
            socket2::SockRef::from(&listener).listen(BACKLOG.into())?;
            return Ok(Self::System(listener));
        };
        let socket = tokio::net::TcpSocket::new_v6()?;
        socket2::SockRef::from(&socket).set_only_v6(ipv6_only)?;
        socket.set_reuseaddr(true)?;
        socket.bind(wildcard)?;
        socket.listen(BACKLOG.into()).map(Self::System)
    }

    /// Returns the next connection and its remote address. Cancel safe.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match self {
            Self::System(listener) => loop {
                let (socket, remote) = listener.accept().await?;
                // An error means that the client has already disconnected.
                if let Ok(stream) = TcpStream::from_tokio(socket) {
                    return Ok((stream, remote));
                }
            },
            Self::Simulated { backlog, .. } => {
                backlog.lock().await.recv().await.ok_or_else(|| io::ErrorKind::NetworkDown.into())
            }
        }
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::System(listener) => listener.local_addr(),
            Self::Simulated { local, .. } => Ok(*local),
        }
    }
}
