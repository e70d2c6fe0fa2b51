//! The runtime on which openraft runs.

mod watch;

use std::time::Duration;

use futures_util::FutureExt;
use openraft::OptionalSend;
use openraft::rt::{
    AsyncRuntime, Mpsc, MpscReceiver, MpscSender, MpscWeakSender, SendError, TryRecvError,
};
use openraft_rt_tokio::TokioRuntime;
use runtime::task::group::TaskGroup;
use tokio::sync::{mpsc, oneshot};

/// Tokio, with tasks spawned through [`runtime::task`] so that a simulation can preempt them. A new
/// task joins the [`TaskGroup`] of its parent.
#[derive(Debug)]
pub(crate) struct Runtime(TokioRuntime);

impl AsyncRuntime for Runtime {
    type JoinError = oneshot::error::RecvError;
    type JoinHandle<T: OptionalSend + 'static> = oneshot::Receiver<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> =
        <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = Boxed<()>;
    type Watch = watch::SmallWatch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let (sender, output) = oneshot::channel();
        let task = future.map(|output| drop(sender.send(output)));
        match TaskGroup::current() {
            Some(group) => group.spawn(task),
            None => drop(runtime::task::spawn(task)),
        }
        output
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    /// No task is aborted before the process exits.
    fn is_panic(_: &Self::JoinError) -> bool {
        true
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

/// Tokio's channel with boxed messages. It allocates space for 32 messages at a time, and openraft's
/// are large.
#[derive(Debug, Clone)]
pub(crate) struct Boxed<T>(T);

type Sender<T> = Boxed<mpsc::Sender<Box<T>>>;

impl Mpsc for Boxed<()> {
    type Sender<T: OptionalSend> = Sender<T>;
    type Receiver<T: OptionalSend> = Boxed<mpsc::Receiver<Box<T>>>;
    type WeakSender<T: OptionalSend> = Boxed<mpsc::WeakSender<Box<T>>>;

    fn channel<T: OptionalSend>(capacity: usize) -> (Self::Sender<T>, Self::Receiver<T>) {
        let (sender, receiver) = mpsc::channel(capacity);
        (Boxed(sender), Boxed(receiver))
    }
}

impl<T: OptionalSend> MpscSender<Boxed<()>, T> for Sender<T> {
    fn send(&self, message: T) -> impl Future<Output = Result<(), SendError<T>>> + OptionalSend {
        self.0.send(Box::new(message)).map(|sent| sent.map_err(|error| SendError(*error.0)))
    }

    fn downgrade(&self) -> Boxed<mpsc::WeakSender<Box<T>>> {
        Boxed(self.0.downgrade())
    }
}

impl<T: OptionalSend> MpscWeakSender<Boxed<()>, T> for Boxed<mpsc::WeakSender<Box<T>>> {
    fn upgrade(&self) -> Option<Sender<T>> {
        self.0.upgrade().map(Boxed)
    }
}

impl<T: OptionalSend> MpscReceiver<T> for Boxed<mpsc::Receiver<Box<T>>> {
    async fn recv(&mut self) -> Option<T> {
        self.0.recv().await.map(|message| *message)
    }

    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        self.0.try_recv().map(|message| *message).map_err(|error| match error {
            mpsc::error::TryRecvError::Empty => TryRecvError::Empty,
            mpsc::error::TryRecvError::Disconnected => TryRecvError::Disconnected,
        })
    }
}
