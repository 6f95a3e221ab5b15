//! The allocations of members that have a timer or a receipt, on a prepared topic.

use ringlog::executor::prepare_thread;
use ringlog::{Batch, Error};

use super::*;

fn prepared() -> TopicConfig<u64> {
    TopicConfig::new().capacity(64).factory(|| 0)
}

/// Returns a handler that reports the length of each batch, and its thread's allocations so far.
fn reporter(
    sender: mpsc::SyncSender<(usize, u64)>,
) -> impl FnMut(&Batch<'_, u64>) -> Result<(), Failure> {
    move |batch| {
        // A full channel would make the thread allocate in order to wait.
        let _ = sender.try_send((batch.len(), ALLOCATIONS.get()));
        Ok(())
    }
}

#[cfg(target_os = "linux")]
#[test]
fn linger_and_ticks_allocate_nothing_on_a_thread() -> Result<(), Error> {
    for strategy in [WaitStrategy::Park, WaitStrategy::BusySpin] {
        let broker = Broker::new();
        let (topic, mut feed) = broker.create_single_producer("t", prepared())?;
        let first = topic.group("first", GroupConfig::stage())?;
        let second = topic.group("second", GroupConfig::stage().after(["first"]))?;

        let member = MemberConfig::new("m")
            .wait_strategy(strategy)
            .linger(Duration::from_micros(200))
            .tick(Duration::from_millis(1));

        let (sender, of_subscribed) = mpsc::sync_channel(1 << 16);
        first.subscribe_batch(member.clone().prefetch(2), reporter(sender))?;

        let (sender, of_consumer) = mpsc::sync_channel(1 << 16);
        let consumer = second.consumer(member)?;
        let thread = thread::spawn(move || consumer.for_each_batch(2, reporter(sender)));

        let mut members = [of_subscribed, of_consumer].map(|reports| {
            let (_, at_start) = reports.recv().unwrap();
            (reports, at_start)
        });

        // Each round has a full batch, a short one and then a tick.
        for _ in 0..10 {
            feed.publish_batch(&mut vec![1, 2, 3])?;

            for (reports, at_start) in &mut members {
                let mut records = 0;
                for (len, allocations) in reports.iter() {
                    assert_eq!(allocations, *at_start, "{strategy:?}");

                    records += len;
                    if records == 3 && len == 0 {
                        break;
                    }
                }
            }
        }

        broker.close()?;
        thread.join().unwrap()?;
    }
    Ok(())
}

#[test]
fn one_receipt_at_a_time_allocates_nothing() -> Result<(), Error> {
    let broker = Broker::new();
    let (topic, mut feed) = broker.create_single_producer("t", prepared())?;
    let mut consumer = topic.group("g", GroupConfig::stage())?.consumer("m")?;
    prepare_thread();

    let before = ALLOCATIONS.get();
    for value in 0..1000 {
        feed.publish(value)?;
        consumer.recv(1)?.detach().ack()?;
    }

    assert_eq!(ALLOCATIONS.get() - before, 0);
    Ok(())
}
