//! Runs the whole retry schedule on paused time, with a restart in the middle.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringlog::config::BrokerConfig;
use ringlog::durable::StorageConfig;
use ringlog::{Broker, CancellationToken, CloseError};
use service::webhooks::{Event, RETRY, Webhooks};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

const HOUR: Duration = Duration::from_secs(3600);

/// The offset, the attempt and the time of each call.
type Calls = Arc<Mutex<Vec<(u64, u32, Instant)>>>;

/// Starts the service with endpoints that fail only for the first event.
fn start(directory: &Path, calls: &Calls) -> anyhow::Result<(Broker, Webhooks)> {
    let config = BrokerConfig::new().tokio_clock(Handle::current());
    let broker = Broker::open_with_config(StorageConfig::new(directory), config)?;
    let webhooks = Webhooks::open(&broker)?;

    let calls = calls.clone();
    webhooks.spawn_worker(CancellationToken::new(), move |event| {
        let call = (event.offset(), event.attempt(), Instant::now());
        calls.lock().unwrap().push(call);

        async move {
            match event.offset() {
                0 => Err("the endpoint is down".into()),
                _ => Ok(()),
            }
        }
    })?;
    Ok((broker, webhooks))
}

fn event(customer: &str) -> Event {
    Event {
        customer: customer.into(),
        url: String::new(),
        data: serde_json::Value::Null,
    }
}

#[tokio::test(start_paused = true)]
async fn twelve_hours_of_retries_continue_across_a_restart() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let calls = Calls::default();
    let begin = Instant::now();

    let (broker, webhooks) = start(directory.path(), &calls)?;
    for customer in ["ada", "ada", "bob"] {
        webhooks.events.publish_async(event(customer)).await?;
    }

    // The service is stopped for ten minutes, which count towards the current delay.
    let stop_time = loop {
        sleep(HOUR / 60).await;

        let (_, attempt, time) = *calls.lock().unwrap().last().unwrap();
        if attempt == 16 {
            break time;
        }
    };
    let report = broker
        .close_async()
        .await
        .unwrap_or_else(CloseError::into_report);
    assert_eq!(report.unacked(), 2);
    sleep(HOUR / 6).await;
    assert!(stop_time.elapsed() < HOUR / 2);

    let (broker, webhooks) = start(directory.path(), &calls)?;
    broker.drain_async(24 * HOUR).await?;
    assert_eq!(
        webhooks.group.dead_letters_async(None, usize::MAX).await?[0].attempts(),
        23
    );

    let calls = calls.lock().unwrap();
    let (failing, healthy): (Vec<_>, Vec<_>) = calls.iter().partition(|(offset, ..)| *offset == 0);

    for (attempt, pair) in (1..).zip(failing.windows(2)) {
        let [&(_, number, before), &(_, _, after)]: [&(u64, u32, Instant); 2] = [pair[0], pair[1]];
        let delay = RETRY.delay_for(attempt);
        let allowed = delay.mul_f64(0.89)..=delay.mul_f64(1.01);

        assert_eq!(number, attempt);
        assert!(
            allowed.contains(&(after - before)),
            "attempt {attempt}: {:?}",
            after - before
        );
    }

    // Bob's event is delivered at once, and Ada's second one when her first is a dead letter.
    let &(.., end) = failing[22];
    assert_eq!(healthy, [&(2, 1, begin), &(1, 1, end)]);
    assert!(end - begin > 10 * HOUR);
    Ok(())
}
