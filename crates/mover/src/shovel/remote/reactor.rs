//! Runs lapin on an in-memory pipe instead of a socket.

use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use async_compat::Compat;
use async_rs::traits::Reactor;
use async_rs::util::RuntimeParts;
use async_rs::{Runtime, Tokio};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, Stream};
use lapin::uri::AMQPUri;
use lapin::{AsyncTcpStream, Connection, ConnectionProperties};
use parking_lot::Mutex;
use tokio::io::DuplexStream;

type Pipe = Compat<DuplexStream>;
type PipeRuntime = Runtime<RuntimeParts<Tokio, PipeReactor>>;

/// Performs the AMQP handshake through `pipe`. The address in `uri` is not used.
pub(super) fn handshake(
    pipe: DuplexStream,
    uri: AMQPUri,
    properties: ConnectionProperties,
) -> BoxFuture<'static, lapin::Result<Connection>> {
    let runtime = Runtime::new(RuntimeParts::new(Tokio::current(), PipeReactor(Tokio::current())));
    let pipe = Mutex::new(Some(pipe));
    let connect = move |_: AMQPUri, _: PipeRuntime| {
        let stream = pipe.lock().take().map(|pipe| AsyncTcpStream::Plain(Compat::new(pipe)));
        ready(stream.ok_or_else(|| lapin::Error::from(io::Error::other("cannot reconnect"))))
    };
    Connection::connector(uri, runtime, connect, properties).boxed()
}

/// Tokio's timers, with a pipe as the type of stream.
#[derive(Debug, Clone)]
struct PipeReactor(Tokio);

impl Reactor for PipeReactor {
    type TcpStream = Pipe;
    type Sleep = tokio::time::Sleep;

    #[allow(refining_impl_trait, reason = "no stream is ever returned")]
    fn register<H>(&self, _: H) -> io::Result<Pipe> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn sleep(&self, duration: Duration) -> Self::Sleep {
        self.0.sleep(duration)
    }

    fn interval(&self, period: Duration) -> impl Stream<Item = Instant> + Send + 'static {
        self.0.interval(period)
    }

    fn tcp_connect_addr(
        &self,
        _: SocketAddr,
    ) -> impl Future<Output = io::Result<Pipe>> + Send + 'static {
        ready(Err(io::ErrorKind::Unsupported.into()))
    }
}
