//! The limits that an operator can set on consumers.

use async_nats::{Auth, ConnectOptions};
use ringlog::Broker;
use ringlog::error::StorageErrorKind;

use crate::nats::{Cores, Server, binary};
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

#[test]
fn account_with_only_a_tier_for_three_replicas_receives_records() {
    let mut servers = Server::cluster(3, Cores::One);
    servers.iter_mut().for_each(Server::kill);
    for server in &mut servers {
        server.restart_with(include_str!("tiered_account.conf"));
    }

    run(async {
        let options = ConnectOptions::with_auth_callback(|_nonce| async {
            let mut auth = Auth::new();
            auth.jwt = Some(include_str!("tiered_account.jwt").trim().into());
            Ok(auth)
        });
        let config = settings("a").connect_options(options);

        let broker = Broker::with_config(broker_config());
        broker.connect_async(servers[0].url(), config).await?;

        // A new leader refuses three replicas until it knows its peers.
        let mut topic = None;
        wait_until("the topic opens", async || {
            topic = open(&broker, keyed(1)).await.ok();
            topic.is_some()
        })
        .await;
        let topic = topic.unwrap();
        publish(&topic, 0..3).await?;

        let mut consumer = declare_group(&topic).await?.consumer("m")?;
        wait_until("the first record arrives", async || {
            for error in broker.storage_errors() {
                assert_ne!(error.kind(), StorageErrorKind::Rejected, "{error}");
            }
            consumer.try_recv(1).is_ok_and(|batch| batch.ack().is_ok())
        })
        .await;

        assert_eq!(consume(&mut consumer, 2).await?, [1, 2]);
        Ok(())
    });
}
