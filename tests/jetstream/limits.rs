//! The limits that an operator can set on consumers.

use ringlog::error::StorageErrorKind;

use crate::nats::{Server, binary};
use crate::support::*;

#[test]
fn requests_respect_the_servers_max_request_batch() {
    for limit in [1, 7, 1000] {
        let limits = format!("limits {{ max_request_batch: {limit} }}");
        let config = format!("jetstream {{ store_dir: \".\", {limits} }}");
        let server = Server::start_with(binary(), &config);

        run(async {
            let broker = connect(&server.url(), settings("a")).await?;
            let topic = open(&broker, keyed(1).capacity(4096)).await?;
            publish(&topic, 0..1500).await?;

            let mut consumer = declare_group(&topic).await?.consumer("m")?;
            wait_until("the first record arrives", async || {
                let errors = broker.storage_errors();
                assert!(errors.is_empty(), "{errors:?}");
                consumer.try_recv(1).is_ok_and(|batch| batch.ack().is_ok())
            })
            .await;

            assert_eq!(consume(&mut consumer, 1499).await?, Vec::from_iter(1..1500));
            Ok(())
        });
    }
}

#[test]
fn error_names_the_limit_on_consumers() {
    let account = "A { jetstream { max_consumers: 1 }, users: [{ user: a, password: p }] }";
    let config = format!("accounts {{ {account} }}\nno_auth_user: a");
    let server = Server::start_with(binary(), &config);

    run(async {
        let admin = Admin::connect(&server).await?;
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed(1)).await?;
        publish(&topic, [0]).await?;

        let stream = admin.context.get_stream("ringlog_t_0").await?;
        let other = async_nats::jetstream::consumer::pull::Config {
            durable_name: Some("other".into()),
            ..Default::default()
        };
        stream.create_consumer(other).await?;

        let mut consumer = declare_group(&topic).await?.consumer("m")?;
        wait_until("the limit is reported", async || {
            !broker.storage_errors().is_empty()
        })
        .await;
        let error = &broker.storage_errors()[0];
        assert_eq!(error.kind(), StorageErrorKind::Rejected, "{error}");
        assert!(error.to_string().contains("`max_consumers`"), "{error}");

        stream.delete_consumer("other").await?;
        assert_eq!(consume(&mut consumer, 1).await?, [0]);
        Ok(())
    });
}
