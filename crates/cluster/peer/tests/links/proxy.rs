//! A TCP proxy that can drop connections, or pause forwarding while keeping them open.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

pub(crate) struct Proxy {
    pub(crate) address: SocketAddr,
    paused: Arc<watch::Sender<bool>>,
    disconnects: Arc<watch::Sender<u64>>,
    accept_task: JoinHandle<()>,
}

impl Proxy {
    pub(crate) async fn new(to: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let paused = Arc::new(watch::Sender::new(false));
        let disconnects = Arc::new(watch::Sender::new(0));
        let (paused_watch, disconnect_watch) = (Arc::clone(&paused), Arc::clone(&disconnects));
        let accept_task = tokio::spawn(async move {
            loop {
                let (client, _) = listener.accept().await.unwrap();
                let (paused_watch, mut disconnect) =
                    (paused_watch.subscribe(), disconnect_watch.subscribe());
                tokio::spawn(async move {
                    let Ok(server) = TcpStream::connect(to).await else { return };
                    let (client_read, client_write) = client.into_split();
                    let (server_read, server_write) = server.into_split();
                    tokio::select! {
                        () = forward(client_read, server_write, paused_watch.clone()) => {}
                        () = forward(server_read, client_write, paused_watch) => {}
                        _ = disconnect.changed() => {}
                    }
                });
            }
        });
        Self { address, paused, disconnects, accept_task }
    }

    pub(crate) fn pause(&self, paused: bool) {
        self.paused.send_replace(paused);
    }

    pub(crate) fn disconnect_all(&self) {
        self.disconnects.send_modify(|disconnects| *disconnects += 1);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.accept_task.abort();
    }
}

async fn forward(
    mut from: impl AsyncReadExt + Unpin,
    mut to: impl AsyncWriteExt + Unpin,
    mut paused_watch: watch::Receiver<bool>,
) {
    let mut buffer = vec![0; 64 * 1024];
    loop {
        if paused_watch.wait_for(|paused| !paused).await.is_err() {
            return;
        }
        let count = tokio::select! {
            read = from.read(&mut buffer) => read.unwrap_or(0),
            _ = paused_watch.changed() => continue,
        };
        if count == 0 || to.write_all(&buffer[..count]).await.is_err() {
            return;
        }
    }
}
