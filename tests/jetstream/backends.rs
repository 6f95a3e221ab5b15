//! Remote topics have the features that `docs/guides/backends.md` lists.

#[path = "../features/mod.rs"]
mod features;

use std::sync::Arc;
use std::time::Duration;

use futures::executor::block_on;

use crate::nats::Server;
use crate::support::{TestResult, connect, settings};
use features::{Backend, check_column, check_combinations};

#[test]
fn remote_topics_have_the_listed_features_and_combinations() -> TestResult {
    let server = Server::start();
    let broker = block_on(connect(&server.url(), settings("a")))?;
    let backend = Backend {
        column: "Remote",
        broker: &broker,
        configure: |config| config.durable(),
        create_topic: |broker, name, config| Ok(Arc::new(broker.remote_topic(name, config)?)),
        // The server's clock dates the records, and a test cannot move it.
        let_pass: &std::thread::sleep,
    };

    let result = check_column(&backend).and_then(|()| check_combinations(&backend));
    let _ = broker.close_timeout(Duration::ZERO);
    result
}
