//! Topics on JetStream servers that run on this machine. ringlog and async-nats use streams with
//! the same settings, and the same codec. Every run verifies the records of its topic.

#[path = "../../../examples/cluster/nats.rs"]
mod server;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{HashSet, VecDeque};
use std::sync::{Arc, Mutex};

use async_nats::jetstream::consumer::{AckPolicy, pull, push};
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::{self, Context, Message};
use async_nats::{Client, Subject};
use futures_util::future::join_all;
use futures_util::{Stream, StreamExt};
use ringlog::codec::{Codec, MessagePack};
use ringlog::jetstream::{JetStreamConfig, RemoteTopic};
use ringlog::{Broker, CloseError, GroupConfig, TopicConfig};
use ringlog_benches::{Payload, Verifier, WATCHDOG, payload, verify};
use server::{Cores, Server};
use tokio::runtime::Builder;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::runner::harness::{Sample, Stopwatch};

#[derive(Clone, Copy)]
pub(crate) enum Runtime {
    CurrentThread,
    /// The default of `#[tokio::main]`.
    MultiThread,
}

/// How async-nats reads a stream. Neither consumer acknowledges messages.
#[derive(Clone, Copy)]
pub(crate) enum Consumer {
    /// A pull consumer that requests this many messages at once.
    Pull(usize),
    /// The ordered push consumer.
    Ordered,
}

/// Servers that start when they are first used. Each stream has a replica on each of them.
#[derive(Default)]
pub(crate) struct Servers {
    count: usize,
    servers: OnceCell<Vec<Server>>,
    /// The topics that have been filled for the consumers.
    backlogs: RefCell<HashSet<String>>,
    next_id: Cell<u32>,
}

impl Servers {
    pub(crate) fn new(count: usize) -> Self {
        Self {
            count,
            ..Self::default()
        }
    }

    /// Runs `job` with a new runtime and a new client.
    fn run<R>(&self, runtime: Runtime, job: impl AsyncFnOnce(Client) -> R) -> R {
        let servers = self.servers.get_or_init(|| match self.count {
            1 => vec![Server::start()],
            count => Server::cluster(count, Cores::All),
        });
        let mut builder = match runtime {
            Runtime::CurrentThread => Builder::new_current_thread(),
            Runtime::MultiThread => Builder::new_multi_thread(),
        };
        builder.enable_all().build().unwrap().block_on(async {
            let client = async_nats::connect(servers[0].url()).await.unwrap();
            timeout(WATCHDOG, job(client))
                .await
                .expect("the run has stalled")
        })
    }

    fn unique_name(&self, prefix: &str) -> String {
        format!("{prefix}{}", self.next_id.replace(self.next_id.get() + 1))
    }

    /// Returns the name of a topic with these records, which all consumers of a scenario read.
    fn backlog(&self, load: Load) -> String {
        let name = format!("backlog{}", load.partitions);
        if self.backlogs.borrow_mut().insert(name.clone()) {
            self.run(Runtime::CurrentThread, async |client| {
                load.publish(client, &name).await
            });
        }
        name
    }

    /// Lets `publish` fill a new topic, and then verifies and deletes the topic's streams.
    fn with_new_topic(
        &self,
        runtime: Runtime,
        load: Load,
        publish: impl AsyncFnOnce(Client, &str) -> Sample,
    ) -> Sample {
        let name = self.unique_name("topic");
        self.run(runtime, async |client| {
            let sample = publish(client.clone(), &name).await;
            let (context, mut verifiers) = (jetstream::new(client), load.verifiers());
            for partition in 0..load.partitions {
                let stream = format!("ringlog_{name}_{partition}");
                // On a cluster, the first request to a new pull consumer can find no responder.
                read(&context, &stream, Consumer::Ordered, &mut verifiers).await;
                context.delete_stream(stream).await.unwrap();
            }
            verifiers.verify(load.records);
            for stream in [format!("ringlog_{name}_dead"), format!("KV_ringlog_{name}")] {
                context.delete_stream(stream).await.unwrap();
            }
            sample
        })
    }
}

/// The records of a run. Consecutive records have different keys.
#[derive(Clone, Copy)]
pub(crate) struct Load {
    pub(crate) records: u64,
    pub(crate) keys: u64,
    pub(crate) partitions: u32,
}

impl Load {
    fn verifiers(self) -> KeyVerifiers {
        KeyVerifiers(vec![Verifier::new(1); self.keys as usize])
    }

    /// Returns the default settings, apart from the partitions and the key.
    fn config(self) -> TopicConfig<Payload> {
        TopicConfig::new()
            .partitions(self.partitions)
            .durable()
            .block_when_full(WATCHDOG)
            .key_with(move |value: &Payload| value.sequence % self.keys)
    }

    /// Opens a topic whose publishes do not wait for the server.
    async fn open(self, client: Client, name: &str) -> (Broker, RemoteTopic<Payload>) {
        Self::open_with(client, name, self.config().manual_confirm()).await
    }

    /// Opens a topic with a broker that connects to the same server as `client`.
    async fn open_with(
        client: Client,
        name: &str,
        config: TopicConfig<Payload>,
    ) -> (Broker, RemoteTopic<Payload>) {
        let broker = Broker::new();
        let port = client.server_info().port;
        broker
            .connect_async(format!("127.0.0.1:{port}"), JetStreamConfig::new())
            .await
            .unwrap();
        let topic = broker.remote_topic_async(name, config).await.unwrap();
        (broker, topic)
    }

    async fn publish(self, client: Client, name: &str) -> Sample {
        let (broker, topic) = self.open(client, name).await;
        let stopwatch = Stopwatch::start();
        for n in 0..self.records {
            topic.publish_async(payload(n)).await.unwrap();
        }
        topic.flush_async().await.unwrap();
        let sample = stopwatch.stop(self.records);
        close(broker).await;
        sample
    }
}

async fn close(broker: Broker) {
    let errors = broker
        .close_async()
        .await
        .unwrap_or_else(CloseError::into_report)
        .store_errors;
    assert!(errors.is_empty(), "{errors:?}");
}

/// A verifier for each key.
struct KeyVerifiers(Vec<Verifier>);

impl KeyVerifiers {
    fn check(&mut self, value: &Payload) {
        let key = value.sequence as usize % self.0.len();
        self.0[key].check(value);
    }

    fn verify(&self, records: u64) {
        verify(&self.0, records, 0);
    }
}

/// Reads, decodes and checks all messages of a stream.
async fn read(context: &Context, stream: &str, consumer: Consumer, verifiers: &mut KeyVerifiers) {
    async fn check<E: std::fmt::Debug>(
        mut messages: impl Stream<Item = Result<Message, E>> + Unpin,
        count: u64,
        verifiers: &mut KeyVerifiers,
    ) {
        for _ in 0..count {
            let message = messages.next().await.unwrap().unwrap();
            verifiers.check(&MessagePack.decode(&message.payload).unwrap());
        }
    }

    let stream = context.get_stream(stream).await.unwrap();
    let count = stream.cached_info().state.messages;
    match consumer {
        Consumer::Pull(batch) => {
            let config = pull::Config {
                ack_policy: AckPolicy::None,
                num_replicas: 1,
                memory_storage: true,
                ..Default::default()
            };
            let consumer = stream.create_consumer(config).await.unwrap();
            let messages = consumer.stream().max_messages_per_batch(batch).messages();
            check(messages.await.unwrap(), count, verifiers).await;
        }
        Consumer::Ordered => {
            let deliver_subject = context.client().new_inbox();
            let config = push::OrderedConfig {
                deliver_subject,
                ..Default::default()
            };
            let consumer = stream.create_consumer(config).await.unwrap();
            check(consumer.messages().await.unwrap(), count, verifiers).await;
        }
    }
}

/// Measures the time until the server has confirmed all records.
pub(crate) fn ringlog_publish(servers: &Servers, load: Load, runtime: Runtime) -> Sample {
    servers.with_new_topic(runtime, load, async |client, name| {
        load.publish(client, name).await
    })
}

/// Lets one task for each key publish one record at a time, with the default wait for the server.
pub(crate) fn waiting_publishers(servers: &Servers, load: Load) -> Sample {
    servers.with_new_topic(Runtime::CurrentThread, load, async |client, name| {
        let (broker, topic) = Load::open_with(client, name, load.config()).await;
        let publish_key = async |key| {
            for n in (key..load.records).step_by(load.keys as usize) {
                topic.publish_async(payload(n)).await.unwrap();
            }
        };

        let stopwatch = Stopwatch::start();
        join_all((0..load.keys).map(&publish_key)).await;
        let sample = stopwatch.stop(load.records);

        close(broker).await;
        sample
    })
}

/// Publishes to one partition, each message with an id, and with up to `window` unconfirmed.
pub(crate) fn direct_publish(
    servers: &Servers,
    load: Load,
    runtime: Runtime,
    window: usize,
) -> Sample {
    servers.with_new_topic(runtime, load, async |client, name| {
        // ringlog creates the stream, so that it has the same settings.
        close(load.open(client.clone(), name).await.0).await;
        let (context, subject) = (
            jetstream::new(client),
            Subject::from(format!("ringlog.{name}.0")),
        );
        let (stopwatch, mut unconfirmed) = (Stopwatch::start(), VecDeque::new());
        for n in 0..load.records {
            let mut bytes = Vec::new();
            MessagePack.encode(&payload(n), &mut bytes).unwrap();
            let message = PublishMessage::build().payload(bytes.into());
            let message = message.message_id(format!("{name}-{n}"));
            unconfirmed.push_back(
                context
                    .send_publish(subject.clone(), message)
                    .await
                    .unwrap(),
            );
            if unconfirmed.len() == window {
                unconfirmed.pop_front().unwrap().await.unwrap();
            }
        }
        for confirmation in unconfirmed {
            confirmation.await.unwrap();
        }
        stopwatch.stop(load.records)
    })
}

/// Measures the time from the creation of a group until the server has its commit of all records.
pub(crate) fn ringlog_consume(servers: &Servers, load: Load, runtime: Runtime) -> Sample {
    let (name, group) = (servers.backlog(load), servers.unique_name("group"));
    servers.run(runtime, async |client| {
        let (broker, topic) = load.open(client, &name).await;
        let shared = Arc::new((Mutex::new(load.verifiers()), Notify::new()));
        let ((verifiers, finished), shared) = (&*shared, shared.clone());
        let (stopwatch, mut remaining) = (Stopwatch::start(), load.records);
        let group = topic
            .group_async(&group, GroupConfig::earliest())
            .await
            .unwrap();
        let subscription = group.subscribe("member", move |record| {
            shared.0.lock().unwrap().check(&record);
            remaining = remaining.saturating_sub(1);
            if remaining == 0 {
                shared.1.notify_one();
            }
            Ok(())
        });
        subscription.unwrap();
        finished.notified().await;
        // `lag` commits first.
        while group.lag_async().await.unwrap() > 0 {}
        let sample = stopwatch.stop(load.records);
        close(broker).await;
        verifiers.lock().unwrap().verify(load.records);
        sample
    })
}

/// Measures the time from the creation of a consumer until it has read one partition.
pub(crate) fn direct_consume(
    servers: &Servers,
    load: Load,
    runtime: Runtime,
    consumer: Consumer,
) -> Sample {
    let stream = format!("ringlog_{}_0", servers.backlog(load));
    servers.run(runtime, async |client| {
        let (context, mut verifiers) = (jetstream::new(client), load.verifiers());
        let stopwatch = Stopwatch::start();
        read(&context, &stream, consumer, &mut verifiers).await;
        let sample = stopwatch.stop(load.records);
        verifiers.verify(load.records);
        sample
    })
}
