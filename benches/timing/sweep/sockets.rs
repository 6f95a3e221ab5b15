//! A fan-out to tasks that write to a socket, on a runtime with two workers. An item is the delivery
//! of a record to one task.

use std::net::UdpSocket;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};

use futures_util::StreamExt;
use ringlog::{GroupConfig, TopicConfig};
use ringlog_benches::WATCHDOG;
use tokio::runtime::Builder;
use tokio::sync::broadcast;

use crate::support::{Fixture, repeat};

/// Where the tasks write their records.
struct Sink {
    /// It is connected to itself and never read, so the kernel drops what does not fit.
    socket: UdpSocket,
    clients: u64,
    writes: AtomicU64,
    /// Gets a record when every client has written it.
    done: mpsc::Sender<u64>,
}

impl Sink {
    fn write(&self, value: u64) {
        self.socket.send(&value.to_le_bytes()).unwrap();

        let writes = self.writes.fetch_add(1, Relaxed) + 1;
        if writes.is_multiple_of(self.clients) {
            self.done.send(value).unwrap();
        }
    }
}

/// Repeatedly sends a record, and waits until the task of each receiver has written it.
fn deliver<R, F: Future<Output = ()> + Send + 'static>(
    mut send: impl FnMut(u64),
    receivers: Vec<R>,
    receive: impl Fn(R, Arc<Sink>) -> F,
) -> f64 {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.connect(socket.local_addr().unwrap()).unwrap();

    let clients = receivers.len() as u64;
    let (done, written) = mpsc::channel();
    let sink = Arc::new(Sink {
        socket,
        clients,
        writes: AtomicU64::new(0),
        done,
    });

    let runtime = Builder::new_multi_thread()
        .worker_threads(2)
        .build()
        .unwrap();
    for receiver in receivers {
        runtime.spawn(receive(receiver, sink.clone()));
    }

    let mut value = 0;
    repeat(clients, || {
        value += 1;
        send(value);
        assert_eq!(written.recv_timeout(WATCHDOG), Ok(value));
    })
}

pub(crate) fn streams_of_producer(clients: u64) -> f64 {
    let fixture = Fixture::new();
    let created = fixture
        .broker
        .create_single_producer("topic", TopicConfig::new());
    let (topic, mut producer) = created.unwrap();
    let consumers = (0..clients).map(|_| topic.consumer(GroupConfig::latest()).unwrap());

    let send = |value| assert!(producer.try_publish(value).is_ok());
    deliver(send, consumers.collect(), |consumer, sink| async move {
        let mut deliveries = consumer.into_stream();

        while let Some(delivery) = deliveries.next().await {
            let delivery = delivery.unwrap();
            sink.write(**delivery);
            delivery.ack().unwrap();
        }
    })
}

pub(crate) fn broadcast(clients: u64) -> f64 {
    let sender = broadcast::Sender::new(256);
    let receivers = (0..clients).map(|_| sender.subscribe()).collect();

    let send = |value| assert!(sender.send(value).is_ok());
    deliver(send, receivers, |mut receiver, sink| async move {
        while let Ok(value) = receiver.recv().await {
            sink.write(value);
        }
    })
}
