//! Traces on a remote topic.

#[path = "../traces/exporter.rs"]
mod exporter;

use ringlog::{CancellationToken, GroupConfig};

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
