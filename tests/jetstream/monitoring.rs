//! Traces and histograms on a remote topic.

#[path = "../traces/exporter.rs"]
mod exporter;

use std::sync::{Arc, mpsc};
use std::time::SystemTime;

use ringlog::{CancellationToken, GroupConfig, TopicConfig};

use self::exporter::{Exporter, assert_continues, traced};
use crate::nats::Server;
use crate::support::{connect, run, settings};

#[test]
fn delivery_in_another_process_continues_the_trace() {
    run(async {
        let server = Server::start();
        let exporter = Exporter::install();

        let publisher = connect(&server.url(), settings("a")).await?;
        let topic = publisher
            .remote_topic_async("t", traced().durable())
            .await?;
        let message = tracing::info_span!("request").in_scope(|| topic.message(7));
        topic.publish(message)?.await?;

        let worker = connect(&server.url(), settings("b")).await?;
        let topic = worker.remote_topic_async("t", traced().durable()).await?;
        let group = topic.group_async("g", GroupConfig::earliest()).await?;

        // A remote topic has no end.
        let token = CancellationToken::new();
        let consumer = group.consumer("m")?.with_cancellation(token.clone());
        consumer.for_each(|_| {
            token.cancel();
            Ok(())
        })?;

        assert_continues(&exporter.span("process t"), &exporter.span("request"));
        Ok(())
    });
}

#[test]
fn time_to_ack_counts_from_the_timestamp_of_the_server() {
    struct Samples(mpsc::Sender<f64>);

    impl metrics::HistogramFn for Samples {
        fn record(&self, seconds: f64) {
            self.0.send(seconds).unwrap();
        }
    }

    run(async {
        let server = Server::start();
        let broker = connect(&server.url(), settings("a")).await?;
        let config = TopicConfig::<u64>::new().durable();
        let topic = broker.remote_topic_async("t", config).await?;
        topic.publish(7)?.await?;

        let (sender, samples) = mpsc::channel();
        let histogram = metrics::Histogram::from_arc(Arc::new(Samples(sender)));
        let config = GroupConfig::earliest().publish_to_ack_histogram(histogram);
        let mut consumer = topic.group_async("g", config).await?.consumer("m")?;

        let batch = consumer.recv_async(1).await?;
        let stored = SystemTime::from(batch.iter().next().unwrap().timestamp().unwrap());
        let age = || stored.elapsed().unwrap_or_default().as_secs_f64();

        let before = age();
        batch.ack()?;
        assert!((before..=age()).contains(&samples.try_recv()?));
        Ok(())
    });
}
