//! Runs tasks on a real executor in an order that depends only on a seed.
//!
//! Each future is spawned on the executor, inside a wrapper that records its wake-ups. The executor
//! receives a recorded wake-up only in [`Tasks::step`], which then waits for the resulting poll. A
//! task that is not woken is never polled again, so a lost wake-up fails the test.
//!
//! The fuzz target includes this module, so tokio's executors are defined in `support`.

use std::cell::RefCell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::{fmt, future, mem, thread};

use futures::channel::{mpsc, oneshot};
use futures::executor::{LocalPool, LocalSpawner};
use futures::future::BoxFuture;
use futures::task::SpawnExt;
use futures::{FutureExt, StreamExt};

#[derive(Clone, Copy)]
pub(crate) struct Executor {
    pub(crate) name: &'static str,
    pub(crate) spawn: fn(BoxFuture<'static, ()>),
    /// Lets the spawned tasks run until the future has completed.
    pub(crate) block_on: fn(BoxFuture<'_, ()>),
}

impl fmt::Debug for Executor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

thread_local! {
    static POOL: RefCell<LocalPool> = RefCell::default();
    static SPAWNER: LocalSpawner = POOL.with_borrow(LocalPool::spawner);
}

pub(crate) const LOCAL_POOL: Executor = Executor {
    name: "the futures crate's LocalPool",
    spawn: |task| SPAWNER.with(|spawner| spawner.spawn(task).unwrap()),
    block_on: |future| POOL.with_borrow_mut(|pool| pool.run_until(future)),
};

/// Returns `Pending` once, so that other tasks and futures can run.
pub(crate) async fn yield_now() {
    let mut has_yielded = false;
    let poll = |cx: &mut Context<'_>| {
        if mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    };
    future::poll_fn(poll).await;
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, SeqCst);
    }
}

/// Asks a task to poll its future with a waker, or to drop the future if there is no waker.
type Request = (Option<Waker>, oneshot::Sender<thread::Result<Poll<()>>>);

/// A spawned future. Dropping this handle drops the future, as aborting a task does.
pub(crate) struct Task {
    executor: Executor,
    requests: mpsc::UnboundedSender<Request>,
    /// The waker of the last poll, or `None` once the future has completed.
    waker: Mutex<Option<Arc<Woken>>>,
}

impl Task {
    fn spawn(executor: Executor, future: impl Future<Output = ()> + Send + 'static) -> Self {
        let (requests, mut receiver) = mpsc::unbounded::<Request>();
        let mut future = Some(future.boxed());
        (executor.spawn)(Box::pin(async move {
            while let Some((waker, reply)) = receiver.next().await {
                let poll = || match future.as_mut().zip(waker) {
                    Some((future, waker)) => future.poll_unpin(&mut Context::from_waker(&waker)),
                    None => {
                        future = None;
                        Poll::Ready(())
                    }
                };
                reply
                    .send(panic::catch_unwind(AssertUnwindSafe(poll)))
                    .unwrap();
            }
        }));
        Self {
            executor,
            requests,
            waker: Mutex::new(Some(Arc::new(Woken(true.into())))),
        }
    }

    fn is_woken(&self) -> bool {
        self.waker
            .lock()
            .unwrap()
            .as_ref()
            .is_some_and(|woken| woken.0.load(SeqCst))
    }

    /// Has the executor poll the future. With `replaces_waker`, earlier wakers have no more effect,
    /// as if the future had moved to another task.
    fn poll(&self, replaces_waker: bool) {
        let last = self
            .waker
            .lock()
            .unwrap()
            .take()
            .filter(|_| !replaces_waker);
        let woken = last.unwrap_or_else(|| Arc::new(Woken(false.into())));
        woken.0.store(false, SeqCst);
        if self.request(Some(woken.clone().into())).is_pending() {
            *self.waker.lock().unwrap() = Some(woken);
        }
    }

    fn request(&self, waker: Option<Waker>) -> Poll<()> {
        let (reply, receiver) = oneshot::channel();
        self.requests.unbounded_send((waker, reply)).unwrap();
        let mut result = None;
        (self.executor.block_on)(Box::pin(async { result = receiver.await.ok() }));
        result
            .unwrap()
            .unwrap_or_else(|panic| panic::resume_unwind(panic))
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        if self.waker.lock().unwrap().is_some() {
            let _ = self.request(None);
        }
    }
}

/// Runs `future` as a task, and calls `while_idle` whenever it is waiting to be woken. The
/// argument is the number of such calls since the last poll.
pub(crate) fn complete<T: Send + 'static>(
    executor: Executor,
    future: impl Future<Output = T> + Send + 'static,
    mut while_idle: impl FnMut(u32),
) -> T {
    let (future, mut output) = future.remote_handle();
    let task = Task::spawn(executor, future);
    loop {
        (0..)
            .take_while(|_| !task.is_woken())
            .for_each(&mut while_idle);
        task.poll(false);
        if let Some(output) = (&mut output).now_or_never() {
            return output;
        }
    }
}

/// A set of tasks that take turns.
pub(crate) struct Tasks {
    pub(crate) executor: Executor,
    tasks: Vec<Weak<Task>>,
    rng: fastrand::Rng,
}

impl Tasks {
    pub(crate) fn new(executor: Executor, seed: u64) -> Self {
        Self {
            executor,
            tasks: Vec::new(),
            rng: fastrand::Rng::with_seed(seed),
        }
    }

    pub(crate) fn spawn(&mut self, future: impl Future<Output = ()> + Send + 'static) -> Arc<Task> {
        let task = Arc::new(Task::spawn(self.executor, future));
        self.tasks.push(Arc::downgrade(&task));
        task
    }

    /// Polls one task that has been woken. Returns `false` if all tasks are idle.
    pub(crate) fn step(&mut self) -> bool {
        let tasks = self.tasks.iter().filter_map(Weak::upgrade);
        let woken = Vec::from_iter(tasks.filter(|task| task.is_woken()));
        self.rng
            .choice(woken)
            .map(|task| task.poll(self.rng.bool()))
            .is_some()
    }
}
