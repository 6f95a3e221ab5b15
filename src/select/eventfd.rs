//! A waker that makes a file descriptor readable.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::task::{Wake, Waker};

use rustix::event::{EventfdFlags, eventfd};

/// A Linux `eventfd` that becomes readable when its [`Waker`] is woken, so that a consumer can take
/// part in a `poll`, `epoll` or `io_uring` loop.
///
/// Before the first wait, and whenever the descriptor is readable:
///
/// 1. Call [`reset`](Self::reset).
/// 2. Receive records until [`Consumer::poll_ready`](crate::Consumer::poll_ready) returns `Pending`
///    for this descriptor's waker. Only a `Pending` result arranges the next wake-up.
///
/// The event loop needs no timeout, because the broker also wakes the waker when a backoff or a
/// lease ends. Several consumers can share one descriptor. It is closed when the `EventFd`, its
/// clones and its wakers have all been dropped; a consumer keeps the last waker that it was given.
///
/// # Examples
///
/// ```
/// use ringlog::select::EventFd;
/// use ringlog::{Broker, GroupConfig, TopicConfig};
/// use rustix::event::{PollFd, PollFlags, poll};
/// use std::task::Context;
///
/// let broker = Broker::new();
/// let orders = broker.create_topic("orders", TopicConfig::<u64>::new())?;
/// let mut consumer = orders.group("billing", GroupConfig::earliest())?.consumer("biller")?;
/// let event = EventFd::new()?;
/// let waker = event.waker();
/// std::thread::spawn(move || orders.publish(7));
///
/// let mut received = 0;
/// loop {
///     event.reset();
///     while consumer.poll_ready(&mut Context::from_waker(&waker)).is_ready() {
///         let batch = consumer.try_recv(64)?;
///         received += batch.len();
///         batch.ack()?;
///     }
///     if received > 0 {
///         break;
///     }
///     // A real event loop also lists its sockets here.
///     poll(&mut [PollFd::new(&event, PollFlags::IN)], None)?;
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct EventFd(Arc<Descriptor>);

#[derive(Debug)]
struct Descriptor(OwnedFd);

impl EventFd {
    /// Creates a descriptor that is not readable yet. It is non-blocking and closed on `exec`.
    ///
    /// # Errors
    ///
    /// Returns the error of the system call, for example if the process has too many open files.
    pub fn new() -> io::Result<Self> {
        let fd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Self(Arc::new(Descriptor(fd))))
    }

    /// Returns a waker that makes the descriptor readable until the next [`reset`](Self::reset).
    pub fn waker(&self) -> Waker {
        self.0.clone().into()
    }

    /// Makes the descriptor unreadable, and returns whether it was readable. This never blocks.
    ///
    /// Call this before polling the consumers. Calling it afterwards could discard a wake-up.
    pub fn reset(&self) -> bool {
        rustix::io::read(self, &mut [0; 8]).is_ok()
    }
}

impl Wake for Descriptor {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // The write fails only if the counter is at its maximum, and then the descriptor is
        // already readable.
        let _ = rustix::io::write(&self.0, &1_u64.to_ne_bytes());
    }
}

impl AsFd for EventFd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.0.as_fd()
    }
}

impl AsRawFd for EventFd {
    fn as_raw_fd(&self) -> RawFd {
        self.as_fd().as_raw_fd()
    }
}
